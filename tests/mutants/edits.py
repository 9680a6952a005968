"""Apply mutations located by function name and syntax, so they survive moves and reformatting."""

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, cast

LIBRARY: Final = Path(__file__).resolve().parents[2] / "casty"


class DriftError(ValueError):
    """The code that a mutant edits does not occur exactly once, so its table entry needs updating."""


class Edit(NamedTuple):
    """One source change that a mutant makes. `find` and `code` are Python source."""

    mutant: str
    at: str
    """The definition to edit, as `module:function`, `module:Class.method`, `module:Class` or
    `module:CONSTANT`.
    """
    find: str
    """The code to match: an expression, a keyword argument, statements, or `case` or `except` clauses."""
    verb: Literal["replace", "before", "after"]
    """Whether `code` replaces the match, or is inserted before or after the statement that contains it."""
    code: str


class Location(NamedTuple):
    """The location of a syntax tree node: a field of its parent and, if that field is a list, a
    position in it.
    """

    parent: ast.AST
    field: str
    position: int | None

    def nodes(self, count: int = 1) -> list[ast.AST]:
        """Return up to `count` consecutive sibling nodes, starting at this location."""
        value: Any = getattr(self.parent, self.field)
        return [value] if self.position is None else value[self.position : self.position + count]

    def put(self, nodes: Sequence[ast.AST], *, skip: int = 0, count: int = 0) -> None:
        """Replace `count` nodes with `nodes`, starting `skip` positions after this location."""
        if self.position is None:
            (node,) = nodes
            setattr(self.parent, self.field, node)
            return
        siblings: list[ast.AST] = getattr(self.parent, self.field)
        siblings[self.position + skip : self.position + skip + count] = nodes
        if not siblings and self.field == "body":
            siblings.append(ast.Pass())


class Scope(NamedTuple):
    """The definition of a function, class or constant in the library."""

    module: str
    name: str
    """The qualified name, such as `Class.method`."""
    place: Location


class Match(NamedTuple):
    """The location of the code that an edit matches, with its enclosing definition and statement."""

    scope: Scope
    place: Location
    statement: Location


class Library:
    """A package's modules as syntax trees, which edits change in memory only."""

    def __init__(self, root: Path = LIBRARY) -> None:
        self._root = root
        self._trees: dict[str, ast.Module] = {}

    def change(self, edit: Edit) -> Path:
        """Apply an edit and return the module's path within the package. Raise `DriftError` if it is stale."""
        return self.change_at(self.locate(edit), edit)

    def change_at(self, match: Match, edit: Edit) -> Path:
        """Apply an edit at a known match, and return the module's path within the package."""
        scope, place, statement = match
        count = len(_parse(edit.find))
        nodes = _parse(edit.code)
        if edit.verb == "replace":
            place.put(_convert_like(place.nodes()[0], nodes), count=count)
        else:
            last = count if place == statement else 1
            statement.put(nodes, skip=last if edit.verb == "after" else 0)
        return _path(scope.module)

    def source(self, path: Path) -> str:
        """Return the source of a module, including the edits made so far."""
        return ast.unparse(self._tree(".".join(path.with_suffix("").parts))) + "\n"

    def locate(self, edit: Edit) -> Match:
        """Find the code that an edit matches, and raise `DriftError` unless it occurs exactly once.

        If the definition is no longer in its module, this searches the whole package, first for its qualified
        name and then for its bare name.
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
            where = edit.at if scopes else f"{edit.at}, which does not exist,"
            raise DriftError(f"{edit.mutant}: {where} has {edit.find!r} {len(found)} times, not once")
        return found[0]

    def search(self, edit: Edit) -> list[Match]:
        """Return every match for the edit's code in the package, ignoring the location that the edit names."""
        return _matches(
            edit, [s for s in self._everything() if not isinstance(s.place.nodes()[0], ast.ClassDef)]
        )

    def _everything(self) -> list[Scope]:
        paths = sorted(path.relative_to(self._root) for path in self._root.rglob("*.py"))
        return [scope for path in paths for scope in self._definitions(".".join(path.with_suffix("").parts))]

    def _definitions(self, module: str) -> list[Scope]:
        """Return the top-level definitions of a module, and the members of its classes."""
        found: list[Scope] = []
        for place in _body(self._tree(module)):
            outer = _name(place)
            (node,) = place.nodes()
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


def _body(parent: ast.Module | ast.ClassDef) -> list[Location]:
    return [Location(parent, "body", index) for index in range(len(parent.body))]


def _name(place: Location) -> str:
    """Return the name that the statement at `place` defines, or an empty string."""
    match place.nodes()[0]:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
        case _:
            return ""


def _matches(edit: Edit, scopes: Sequence[Scope]) -> list[Match]:
    nodes = _parse(edit.find)
    pattern = _comparison_keys(nodes)
    first = nodes[0].value if isinstance(nodes[0], ast.Expr) else nodes[0]
    kinds = (type(first), ast.Expr, ast.keyword)  # filter by type first, because comparing is slow
    return [
        Match(scope, place, statement)
        for scope in scopes
        for place, statement in _walk(scope.place, scope.place)
        if isinstance(place.nodes()[0], kinds) and _comparison_keys(place.nodes(len(pattern))) == pattern
    ]


def _walk(place: Location, statement: Location) -> Iterator[tuple[Location, Location]]:
    """Yield the location of this node and of each descendant, paired with that of its enclosing statement.

    An expression statement and its expression count as one location.
    """
    (node,) = place.nodes()
    if isinstance(node, ast.stmt):
        statement = place
    yield place, statement
    if isinstance(node, ast.Expr):
        node = node.value
    for field, value in ast.iter_fields(node):
        for index, child in enumerate(value) if isinstance(value, list) else [(None, value)]:
            if isinstance(child, ast.AST):
                yield from _walk(Location(node, field, index), statement)


def _parse(source: str) -> Sequence[ast.AST]:
    """Parse source that consists of statements, `case` clauses or `except` clauses."""
    if source.startswith("case "):
        indented = "\n".join(f" {line}" for line in source.splitlines())
        return cast(ast.Match, ast.parse(f"match _:\n{indented}").body[0]).cases
    if source.startswith("except "):
        return cast(ast.Try, ast.parse(f"try: pass\n{source}").body[0]).handlers
    return ast.parse(source).body


def _convert_like(old: ast.AST, nodes: Sequence[ast.AST]) -> list[ast.AST]:
    """Convert parsed statements to the same kind of node as `old`: statement, expression or keyword
    argument.
    """
    if isinstance(old, ast.expr):
        return [cast(ast.Expr, node).value for node in nodes]
    if isinstance(old, ast.keyword):
        pairs = [cast(ast.Assign, node) for node in nodes]
        return [ast.keyword(cast(ast.Name, pair.targets[0]).id, pair.value) for pair in pairs]
    return list(nodes)


def _comparison_keys(nodes: Sequence[ast.AST]) -> list[str]:
    """Return a comparison key for each node that ignores formatting and syntactic position.

    For example, the keyword argument `a=1` and the statement `a = 1` have the same key.
    """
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
