"""Writes the reference of public names from their source, as MyST.

Sphinx's autodoc reads docstrings as reStructuredText, but ours are Markdown. The source also has what objects
lack: the docstrings of attributes and type aliases, and the annotations as their author wrote them.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass, is_dataclass
from functools import cache
from importlib import import_module
from itertools import pairwise
from textwrap import dedent
from typing import Any, NewType, TypeAliasType, cast, is_typeddict

MODULES = ("casty", "casty.events", "casty.types", "casty.testing", "casty.metrics", "casty.otel")
PUBLIC: dict[str, Any] = {
    f"{module}.{name}": getattr(import_module(module), name)
    for module in MODULES
    for name in import_module(module).__all__
}
_FULL_NAMES = {name.rpartition(".")[2]: name for name in PUBLIC}

BLOCK = re.compile(r"^```api\n(.*?)^```$", re.S | re.M)
"""In a page, it lists the full names that are described there."""


@dataclass(frozen=True)
class Definition:
    """A name in the source. It has several statements if it is overloaded."""

    module: str
    statements: list[ast.stmt]
    text: str

    @property
    def file(self) -> str:
        return f"{self.module.replace('.', '/')}.py"


def _definitions(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    found: dict[str, Definition] = {}
    for statement, following in pairwise([*body, ast.Pass()]):
        match statement:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                text = ast.get_docstring(statement)
            case ast.AnnAssign(target=ast.Name(name)) | ast.TypeAlias(name=ast.Name(name)):
                text = ast.get_docstring(ast.Module([following], []))
            case _:
                continue
        before = found.get(name, Definition(module, [], ""))
        overloads = [each for each in before.statements if "overload" in _decorators(each)]
        statements = overloads if overloads and "overload" not in _decorators(statement) else None
        found[name] = Definition(module, statements or [*overloads, statement], text or before.text)
    return found


def _decorators(statement: ast.stmt) -> list[str]:
    return [ast.unparse(each) for each in getattr(statement, "decorator_list", ())]


@cache
def _module(name: str) -> dict[str, Definition]:
    return _definitions(name, ast.parse(inspect.getsource(sys.modules[name])).body)


def _definition(value: Any) -> Definition:
    return _module(value.__module__)[value.__name__]


@cache
def _body(cls: type) -> dict[str, Definition]:
    (statement,) = _definition(cls).statements
    assert isinstance(statement, ast.ClassDef)
    return _definitions(cls.__module__, statement.body)


def _bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__ if base.__module__.startswith("casty.")]


def members(name: str) -> dict[str, Definition]:
    """The public members of a class, with those of bases that are not public. Other values have none.

    An override without a docstring has that of the base. A docstring that ends with "Not for users." hides one.
    """
    cls = PUBLIC[name]
    if not isinstance(cls, type):
        return {}
    inherited = {base for other in _bases(cls)[1:] if other in PUBLIC.values() for base in _bases(other)}
    found: dict[str, Definition] = {}
    for base in (base for base in _bases(cls) if base not in inherited):
        for member, own in _body(base).items():
            text = next(filter(None, (_body(each).get(member, own).text for each in _bases(cls))), "")
            if not member.startswith("_") and not text.endswith("Not for users."):
                found.setdefault(member, Definition(own.module, own.statements, own.text or text))
    return found


def source_of(module: str, name: str) -> tuple[str, int]:
    """The file and the line of a public name, or of `Class.member`."""
    first, _, member = name.partition(".")
    found = members(f"{module}.{first}")[member] if member else _definition(PUBLIC[f"{module}.{first}"])
    return found.file, found.statements[0].lineno


def files_of(names: Iterable[str]) -> set[str]:
    """The files that define these names and their members."""
    return {each.file for name in names for each in (_definition(PUBLIC[name]), *members(name).values())}


class _Plain(ast.NodeTransformer):
    """Replaces what a reader cannot look up: a constant by its value, and a private type by what it means."""

    def __init__(self, module: str) -> None:
        self._names = vars(sys.modules[module])

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return self._replaced(node, self._names.get(node.id))

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        return self._replaced(node, getattr(self._names.get(ast.unparse(node.value)), node.attr, None))

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        node.value = _default(node)
        return self.generic_visit(node)

    def _replaced(self, node: ast.AST, value: object) -> ast.AST:
        if isinstance(value, int | float | str):
            return ast.Constant(value)
        if isinstance(value, NewType):
            return ast.Name(value.__supertype__.__name__)
        if isinstance(value, TypeAliasType) and value not in PUBLIC.values() and not value.__type_params__:
            alias = _definition(value)
            return ast.Name(_code(alias.module, cast("ast.TypeAlias", alias.statements[0]).value))
        return node


def _default(attribute: ast.AnnAssign) -> ast.expr | None:
    """A `field(...)` of a dataclass has one only if it says so."""
    match attribute.value:
        case ast.Call(func=ast.Name("field"), keywords=keywords):
            return attribute.value if any(str(each.arg).startswith("default") for each in keywords) else None
        case _:
            return attribute.value


def _code(module: str, node: ast.AST) -> str:
    return ast.unparse(_Plain(module).visit(deepcopy(node)))


def _type_parameters(module: str, statement: ast.stmt) -> str:
    found = ", ".join(_code(module, each) for each in getattr(statement, "type_params", ()))
    return f"[{found}]" if found else ""


def _parameters(module: str, function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    """Without `self`, and with the keywords that a TypedDict stands for."""

    def keywords(match: re.Match[str]) -> str:
        options = vars(sys.modules[module])[match[1]]
        classes = [*filter(is_typeddict, options.__orig_bases__), options]
        fields = [field for each in classes for field in _body(each).values()]
        return ", ".join(["*", *(f"{_code(each.module, each.statements[0])} = ..." for each in fields)])

    found = re.sub(r"^(self|cls)\b(: [^,]*)?(, /)?(, )?", "", _code(module, function.args))
    return re.sub(r"\*\*\w+: Unpack\[(\w+)\]", keywords, found)


def _constructor(cls: type) -> str:
    """Its parameters in brackets; nothing for a class whose objects only Casty makes."""
    if is_dataclass(cls):
        fields = [(each.module, each.statements[0]) for each in _body(cls).values()]
        return f"({', '.join(_code(*each) for each in fields if isinstance(each[1], ast.AnnAssign))})"
    init = _body(cls).get("__init__")
    if init is None or inspect.isabstract(cls) or init.text.endswith("Not for users."):
        return ""
    function = cast("ast.FunctionDef", init.statements[0])
    return f"({_parameters(init.module, function)})".removesuffix("()")


def _headers(name: str, found: Definition, cls: type | None, *, is_member: bool) -> Iterator[str]:
    """The first lines of a directive, for each overload."""
    for statement in found.statements:
        generic, decorators = _type_parameters(found.module, statement), _decorators(statement)
        flags = "".join(f"\n:{each}:" for each in ("abstractmethod", "staticmethod") if each in decorators)
        if cls is not None and not cls.__name__.endswith(("Actor", "Machine")):
            flags = flags.replace("\n:abstractmethod:", "")  # users do not derive from it
        match statement:
            case ast.ClassDef() if cls is not None:
                kind = "exception" if issubclass(cls, Exception) else "class"
                yield f"{{py:{kind}}} {name}{generic}{_constructor(cls)}"
            case ast.FunctionDef(returns=ast.expr() as result) if "property" in decorators:
                yield f"{{py:property}} {name}\n:type: {_code(found.module, result)!r}"
            case (
                ast.FunctionDef(returns=ast.expr() as result)
                | ast.AsyncFunctionDef(returns=ast.expr() as result)
            ):
                signature = f"({_parameters(found.module, statement)}) -> {_code(found.module, result)}"
                flags += "\n:async:" * isinstance(statement, ast.AsyncFunctionDef)
                yield f"{{py:{'method' if is_member else 'function'}}} {name}{generic}{signature}{flags}"
            case ast.AnnAssign(annotation=annotation):
                value = _default(statement)
                default = f"\n:value: {_code(found.module, value)!r}" if value else ""
                yield f"{{py:attribute}} {name}\n:type: {_code(found.module, annotation)!r}{default}"
            case ast.TypeAlias(value=value):
                yield f"{{py:type}} {name}\n:canonical: {_code(found.module, value)!r}"
            case _:
                msg = f"{found.file}:{statement.lineno}: {name} has no annotation"
                raise ValueError(msg)


def _linked(text: str, owner: str) -> str:
    """Makes links of public names in backticks, of the members of `owner`, and of the names of errors."""

    def link(match: re.Match[str]) -> str:
        shown = match[0].strip("`")
        first, _, member = shown.removesuffix("()").partition(".")
        if first in members(owner) and not member and _is_callable(members(owner)[first]):
            return f"{{py:obj}}`{shown} <{owner}.{first}>`"
        name = _FULL_NAMES.get(first)
        if name is None or (member and member not in members(name)):
            return match[0]
        return f"{{py:obj}}`{shown} <{name}{'.' * bool(member)}{member}>`"

    return re.sub(r"(?s)```.*?```|`[^`]+`|(?<!\.)\b[A-Z]\w+Error\b", link, _with_sections(text))


def _with_sections(text: str) -> str:
    """Convert the Args, Returns and Raises sections of a Google-style docstring to Markdown."""

    def convert(section: re.Match[str]) -> str:
        title = section[1]
        body = dedent(section[2])
        if title != "Returns":
            body = re.sub(r"(?m)^([\w*]+):", r"- `\1`:", body)
        return f"**{title}**\n\n{body}"

    return re.sub(r"(?m)^(Args|Returns|Raises):\n((?:    .*\n?)+)", convert, text)


def _is_callable(member: Definition) -> bool:
    return not isinstance(member.statements[0], ast.AnnAssign)


def _directives(headers: Iterable[str], body: str, fence: str) -> str:
    *overloads, last = headers
    parts = [f"{header}\n:no-index:" for header in overloads] + [f"{last}\n\n{body}"]
    return "".join(f"{fence}{part}\n{fence}\n\n" for part in parts)


def _described(name: str) -> str:
    value, (module, _, short) = PUBLIC[name], name.rpartition(".")
    found, cls = _definition(value), value if isinstance(value, type) else None
    body = _linked(found.text, name) + "\n\n"
    if cls is not None:
        parent = [base for base in cls.__mro__[1:] if base in PUBLIC.values()][:1]
        builtin = [base for base in cls.__bases__ if base.__module__ == "builtins" and base is not object]
        if bases := " and ".join(f"`{base.__name__}`" for base in parent + builtin):
            body += _linked(f"Derives from {bases}.\n\n", name)
    for member, each in members(name).items():
        body += _directives(_headers(member, each, cls, is_member=True), _linked(each.text, name), "````")
    headers = _headers(short, found, cls, is_member=False)
    return f"```{{py:currentmodule}} {module}\n```\n\n{_directives(headers, body, '`````')}"


def describe(names: Iterable[str]) -> str:
    """The reference of these names. Raises KeyError for one that is not public."""
    return "".join(map(_described, names))
