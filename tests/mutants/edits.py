"""Apply mutations located by function name and syntax, so they survive moves and reformatting."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, cast

LIBRARY: Final = Path(__file__).resolve().parents[2] / "casty"


class DriftError(ValueError):
    """The code to be changed is not there exactly once: the table must follow the code."""


class Edit(NamedTuple):
    """One change in one function. `find` and `code` are Python source."""

    mutant: str
    at: str
    """`module:function` or `module:Class.method`; a class or a constant is named in the same way."""
    find: str
    """An expression, a keyword argument, statements, or `case` or `except` clauses."""
    verb: Literal["replace", "before", "after"]
    """Whether `code` replaces what was found, or comes before or after the statement that contains it."""
    code: str


class Place(NamedTuple):
    """Where a node stands in a syntax tree: in a field of its parent, or at a position of that list."""

    parent: ast.AST
    field: str
    position: int | None

    def nodes(self, count: int = 1) -> list[ast.AST]:
        """The node here and its next siblings, at most `count`."""
        value: Any = getattr(self.parent, self.field)
        return [value] if self.position is None else value[self.position : self.position + count]

    def put(self, nodes: Sequence[ast.AST], *, skip: int = 0, count: int = 0) -> None:
        """Puts `nodes` in the place of `count` nodes, behind the first `skip`."""
        if self.position is None:
            (node,) = nodes
            setattr(self.parent, self.field, node)
            return
        siblings: list[ast.AST] = getattr(self.parent, self.field)
        siblings[self.position + skip : self.position + skip + count] = nodes
        if not siblings and self.field == "body":
            siblings.append(ast.Pass())


class Scope(NamedTuple):
    """A function, a class or a constant."""

    module: str
    name: str
    """With that of its class."""
    place: Place


class Match(NamedTuple):
    """What an edit names, as it was found."""

    scope: Scope
    place: Place
    statement: Place


class Library:
    """The modules of a package as syntax trees, which edits change. Nothing is written."""

    def __init__(self, root: Path = LIBRARY) -> None:
        self._root = root
        self._trees: dict[str, ast.Module] = {}

    def change(self, edit: Edit) -> Path:
        """Makes the change and returns the module's path below the package. Raises `DriftError`."""
        return self.change_at(self.locate(edit), edit)

    def change_at(self, match: Match, edit: Edit) -> Path:
        """Like `change`, for code that has been located."""
        scope, place, statement = match
        count, nodes = len(_parse(edit.find)), _parse(edit.code)
        if edit.verb == "replace":
            place.put(_in_form_of(place.nodes()[0], nodes), count=count)
        else:
            last = count if place == statement else 1
            statement.put(nodes, skip=last if edit.verb == "after" else 0)
        return _path(scope.module)

    def source(self, path: Path) -> str:
        """The module as it is now."""
        return ast.unparse(self._tree(".".join(path.with_suffix("").parts))) + "\n"

    def locate(self, edit: Edit) -> Match:
        """Finds what the edit names. Raises `DriftError` if that is not there exactly once.

        A function that has left its module is looked for in the whole package; a method also outside its class.
        """
        home, _, name = edit.at.partition(":")
        last = name.rpartition(".")[2]
        scopes = (
            [scope for scope in self._definitions(home) if scope.name == name]
            or [scope for scope in self._everything() if scope.name == name]
            or [scope for scope in self._everything() if scope.name.rpartition(".")[2] == last]
        )
        found = _matches(edit, scopes)
        if len(found) != 1:
            where = edit.at if scopes else f"{edit.at}, which is nowhere,"
            raise DriftError(f"{edit.mutant}: {where} has {edit.find!r} {len(found)} times, not once")
        return found[0]

    def search(self, edit: Edit) -> list[Match]:
        """Finds the code in whatever function has it."""
        return _matches(
            edit, [s for s in self._everything() if not isinstance(s.place.nodes()[0], ast.ClassDef)]
        )

    def _everything(self) -> list[Scope]:
        paths = sorted(path.relative_to(self._root) for path in self._root.rglob("*.py"))
        return [scope for path in paths for scope in self._definitions(".".join(path.with_suffix("").parts))]

    def _definitions(self, module: str) -> list[Scope]:
        """What the module and its classes define."""
        found: list[Scope] = []
        for place in _body(self._tree(module)):
            outer, (node,) = _name(place), place.nodes()
            found.append(Scope(module, outer, place))
            if isinstance(node, ast.ClassDef):
                found += [Scope(module, f"{outer}.{_name(inner)}", inner) for inner in _body(node)]
        return found

    def _tree(self, module: str) -> ast.Module:
        if module not in self._trees:
            path = self._root / _path(module)
            self._trees[module] = ast.parse(path.read_text(encoding="utf-8") if path.exists() else "")
        return self._trees[module]


def _path(module: str) -> Path:
    return Path(*module.split(".")).with_suffix(".py")


def _body(parent: ast.Module | ast.ClassDef) -> list[Place]:
    return [Place(parent, "body", index) for index in range(len(parent.body))]


def _name(place: Place) -> str:
    """What the statement defines, if anything."""
    match place.nodes()[0]:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
        case _:
            return ""


def _matches(edit: Edit, scopes: Sequence[Scope]) -> list[Match]:
    nodes = _parse(edit.find)
    pattern = _shapes(nodes)
    first = nodes[0].value if isinstance(nodes[0], ast.Expr) else nodes[0]
    kinds = (type(first), ast.Expr, ast.keyword)  # only these can be equal; to compare shapes takes long
    return [
        Match(scope, place, statement)
        for scope in scopes
        for place, statement in _walk(scope.place, scope.place)
        if isinstance(place.nodes()[0], kinds) and _shapes(place.nodes(len(pattern))) == pattern
    ]


def _walk(place: Place, statement: Place) -> Iterator[tuple[Place, Place]]:
    """This place and all below it, each with that of its statement. A lone expression is one place."""
    (node,) = place.nodes()
    if isinstance(node, ast.stmt):
        statement = place
    yield place, statement
    if isinstance(node, ast.Expr):
        node = node.value
    for field, value in ast.iter_fields(node):
        for index, child in enumerate(value) if isinstance(value, list) else [(None, value)]:
            if isinstance(child, ast.AST):
                yield from _walk(Place(node, field, index), statement)


def _parse(source: str) -> Sequence[ast.AST]:
    """The statements or clauses of the source."""
    if source.startswith("case "):
        indented = "\n".join(f" {line}" for line in source.splitlines())
        return cast(ast.Match, ast.parse(f"match _:\n{indented}").body[0]).cases
    if source.startswith("except "):
        return cast(ast.Try, ast.parse(f"try: pass\n{source}").body[0]).handlers
    return ast.parse(source).body


def _in_form_of(old: ast.AST, nodes: Sequence[ast.AST]) -> list[ast.AST]:
    """Parsed statements as what may replace `old`: statements, expressions or keyword arguments."""
    if isinstance(old, ast.expr):
        return [cast(ast.Expr, node).value for node in nodes]
    if isinstance(old, ast.keyword):
        pairs = [cast(ast.Assign, node) for node in nodes]
        return [ast.keyword(cast(ast.Name, pair.targets[0]).id, pair.value) for pair in pairs]
    return list(nodes)


def _shapes(nodes: Sequence[ast.AST]) -> list[str]:
    """Texts that are equal for equal code, whether it is an expression, a statement or a keyword argument."""
    shapes: list[str] = []
    for node in nodes:
        match node:
            case ast.Expr(value=value):
                same: ast.AST = value
            case ast.keyword(arg=str(name), value=value):
                same = ast.Assign([ast.Name(name)], value)
            case _:
                same = node
        shapes.append(re.sub(r", ctx=(Load|Store|Del)\(\)", "", ast.dump(same)))
    return shapes
