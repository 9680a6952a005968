"""Rewrites the NamedTuples and dataclasses of a module as plain classes, for `compiled_simulator.py`.

mypyc leaves their generated methods to the interpreter, but it turns a plain class into a C struct.
The plain class does not refuse assignments, and it is no `tuple` for `isinstance` or a sequence pattern.
A few other changes make the module faster or avoid limits of mypyc.
"""

from __future__ import annotations

import ast
from typing import NamedTuple

BASE = """
from copy import deepcopy
from typing import Any, ClassVar, Self
from mypy_extensions import mypyc_attr

@mypyc_attr(acyclic=True)
class Record:
    _fields: ClassVar[tuple[str, ...]] = ()
    def _values(self) -> Any:
        raise NotImplementedError
    def _replace(self, **changes: Any) -> Self:
        return type(self)(**(dict(zip(self._fields, self._values())) | changes))
    def __deepcopy__(self, memo: Any) -> Self:
        return type(self)(*deepcopy(self._values(), memo))
    def __repr__(self) -> str:
        shown = [f"{name}={value!r}" for name, value in zip(self._fields, self._values())]
        return f"{type(self).__name__}({', '.join(shown)})"

@mypyc_attr(acyclic=True)
class TupleRecord(Record):
    def __iter__(self) -> Any:
        return iter(self._values())
    def __getitem__(self, at: Any) -> Any:
        return self._values()[at]
    def __lt__(self, other: Any) -> bool:
        return self._values() < tuple(other)
"""
"""The source of the module `records`. Rarely used methods are here, because each copy costs time to compile."""
IMPORTS = """
from typing import Any as _Any, ClassVar as _ClassVar, Final as _Final
from mypy_extensions import mypyc_attr as _mypyc_attr
from .records import Record as _Record, TupleRecord as _TupleRecord
"""
EVERY_CLASS = """
__match_args__ = {positional!r}
_fields: _ClassVar[tuple[str, ...]] = {names!r}
def __init__(self, {parameters}) -> None:
    {assignments}
def _values(self) -> _Any:
    return ({values})
"""
EQUAL = """
def __eq__(self, other: object) -> bool:
    if isinstance(other, {name}):
        return self is other or ({equal})
    return {equal_to_other}
"""
HASHED = """
def __hash__(self) -> int:
    if self._hash == 0:
        self._hash = hash(({compared}))
    return self._hash
"""
PURE = ("decode_configuration", "is_wildcard", "servers")
"""Slow functions and properties whose immutable result depends only on their one immutable argument."""
CYCLIC = ("object", "Hashable", "Process")
"""A NamedTuple without these types is in no reference cycle, so the garbage collector can ignore it."""
CACHED = """
if {argument} in {cache}:
    return {cache}[{argument}]
if len({cache}) > 1000:
    {cache}.clear()
"""


class Field(NamedTuple):
    """A field of a class. `options` holds the source of the arguments of `dataclasses.field`."""

    name: str
    annotation: str
    options: dict[str, str]

    @property
    def parameter(self) -> str:
        if "default_factory" in self.options:
            return f"{self.name}: {self.annotation} | None = None"
        default = f" = {self.options['default']}" if "default" in self.options else ""
        return f"{self.name}: {self.annotation}{default}"

    @property
    def assignment(self) -> str:
        factory = self.options.get("default_factory", "")
        if not factory:
            return f"self.{self.name} = {self.name}"
        make = f"({factory})" if factory.startswith("lambda") else factory.partition("[")[0]
        return f"self.{self.name} = {make}() if {self.name} is None else {self.name}"


def rewrite(module: ast.Module) -> None:
    """Changes the module in place."""
    caches: list[str] = []
    for node in ast.walk(module):
        match node:
            case ast.ClassDef():
                _rewrite_class(node)
            case ast.FunctionDef(name, ast.arguments([], [argument], None, [])) if name in PURE:
                caches.append(_cache_results(node, argument.arg))
            case ast.Call(ast.Name("replace"), [record]):
                node.func, node.args = ast.Attribute(record, "_replace", ast.Load()), []
            case ast.Compare(_, [ast.In() | ast.NotIn()], [ast.Tuple(items) | ast.List(items) as among]):
                if any(isinstance(item, ast.Starred) for item in items):  # mypyc crashes on `a in (b, *c)`
                    node.comparators = [ast.Call(ast.Name("list", ast.Load()), [among], [])]
            case _:
                pass
    for at, node in enumerate(module.body):
        match node:
            case ast.Assign([ast.Name(name)], value) if name.isupper():  # mypyc inlines final constants
                module.body[at] = ast.parse(f"{name}: _Final = {ast.unparse(value)}").body[0]
            case _:
                pass
    futures = [at for at, node in enumerate(module.body, 1) if getattr(node, "module", "") == "__future__"]
    start = max(futures, default=0)
    module.body[start:start] = ast.parse(IMPORTS + "\n".join(caches)).body


def _cache_results(function: ast.FunctionDef, argument: str) -> str:
    """Lets the function remember its results. Returns the statement that creates the cache."""
    cache = f"_cache_{function.lineno}"
    for node in ast.walk(function):
        if isinstance(node, ast.Return) and node.value is not None:
            node.value = _expression(f"{cache}.setdefault({argument}, {ast.unparse(node.value)})")
    function.body[:0] = ast.parse(CACHED.format(cache=cache, argument=argument)).body
    return f"{cache}: _Final[dict[_Any, _Any]] = {{}}"


def _expression(source: str) -> ast.expr:
    return ast.parse(source, mode="eval").body


def _rewrite_class(node: ast.ClassDef) -> None:
    bases = [ast.unparse(base) for base in node.bases]
    decorator = next((each for each in node.decorator_list if ast.unparse(each).startswith("dataclass")), None)
    if bases == ["NamedTuple"]:
        if not any(isinstance(each, ast.Name) and each.id in CYCLIC for each in ast.walk(node)):
            node.decorator_list.append(_expression("_mypyc_attr(acyclic=True)"))
        _add_methods(node, "_TupleRecord", [EQUAL, HASHED])
    elif decorator is not None:
        node.decorator_list.remove(decorator)
        options = _options(decorator)
        templates = [EQUAL, HASHED] if options.get("frozen") == "True" else [EQUAL]
        _add_methods(node, "_Record", [] if options.get("eq") == "False" else templates)
    elif bases in (["Random"], ["AssertionError"]):  # a C struct cannot extend these classes
        node.decorator_list.append(_expression("_mypyc_attr(native_class=False)"))
    elif not bases:  # the simulator calls `deepcopy`
        node.decorator_list.append(_expression("_mypyc_attr(serializable=True)"))


def _options(call: ast.expr) -> dict[str, str]:
    keywords = call.keywords if isinstance(call, ast.Call) else []
    return {str(keyword.arg): ast.unparse(keyword.value) for keyword in keywords}


def _take_fields(node: ast.ClassDef) -> list[Field]:
    """Returns the fields, and removes their defaults from the class."""
    fields: list[Field] = []
    for line in node.body:
        if isinstance(line, ast.AnnAssign) and "ClassVar" not in ast.unparse(line.annotation):
            options = {} if line.value is None else {"default": ast.unparse(line.value)}
            if line.value is not None and options["default"].startswith("field("):
                options = _options(line.value)
            fields.append(Field(ast.unparse(line.target), ast.unparse(line.annotation), options))
            line.value = None
    return fields


def _add_methods(node: ast.ClassDef, base: str, templates: list[str]) -> None:
    if node.bases and base == "_Record":
        raise ValueError(f"line {node.lineno}: expected a dataclass without a base class; got {node.name}")
    node.bases = [ast.Name(base, ast.Load())]
    fields = _take_fields(node)
    own = {line.name for line in node.body if isinstance(line, ast.FunctionDef)}
    named = [field for field in fields if field.options.get("kw_only") == "True"]
    positional = [field for field in fields if field not in named]
    names = tuple(field.name for field in positional + named)
    compared = [field.name for field in fields if field.options.get("compare") != "False"]
    steps = [field.assignment for field in fields]
    steps += ["self._hash = 0"] if HASHED in templates else []
    steps += ["self.__post_init__()"] if "__post_init__" in own else []
    source = "".join([EVERY_CLASS, *templates]).format(
        name=node.name,
        positional=tuple(field.name for field in positional),
        parameters=", ".join(field.parameter for field in positional + named),
        assignments="; ".join(steps) or "pass",
        names=names,
        values="".join(f"self.{name}, " for name in names),
        compared="".join(f"self.{name}, " for name in compared),
        equal=" and ".join(f"self.{name} == other.{name}" for name in compared) or "True",
        equal_to_other="isinstance(other, tuple) and self._values() == other"
        if base == "_TupleRecord"
        else "False",
    )
    node.body += [line for line in ast.parse(source).body if getattr(line, "name", None) not in own]
