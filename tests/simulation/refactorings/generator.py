"""Generate a random program, random refactorings of it, and random values of its types."""

from collections.abc import Callable, Iterator
from copy import deepcopy
from datetime import date, timedelta
from functools import partial
from itertools import count
from random import Random
from uuid import UUID

from tests.simulation.refactorings.program import (
    ENUMS,
    MODULES,
    RECORDS,
    Class,
    Default,
    Hint,
    Instance,
    Members,
    Part,
    Program,
)

OPTIONAL: Hint = ("union", "str", "None")

WEIGHTS = {
    "add a field with a default": 3,
    "add a field with a factory": 3,
    "move a class": 3,
    "tighten validation": 4,
}
"""The relative frequency of the most common edits of real programs. Any other change has the weight 1."""

type Classes = dict[int, Class]
type Change = tuple[str, int, Callable[[], object]]
"""A refactoring: its description, the number of the class or part that it changes, and a function to run."""


class ProgramGenerator:
    """The versions of one random program, and a source of random values for them.

    `old` is the original and `new` the refactored version. `back` is the version for the rollback: `old`,
    possibly with migrations for data that `new` wrote.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.numbers = count(100)
        """The source of all names and values, so that no two keys or enum values are equal by chance."""
        self.classes: Classes = {}
        self._draw_classes()
        self.old = Program("old", deepcopy(self.classes))
        self.changes: list[str] = []
        changed: set[int] = set()
        remedied: set[int] = set()
        for _ in range(rng.choice((1, 1, 2, 3, 6))):
            possible = [change for change in self._changes() if change[1] not in changed]
            # Renaming a change can reorder this list, and so alter what every seed generates.
            kinds = sorted({change[0] for change in possible})
            what = rng.choices(kinds, [WEIGHTS.get(kind, 1) for kind in kinds])[0]
            _, number, apply = rng.choice([change for change in possible if change[0] == what])
            apply()
            changed.add(number)
            needs_remedy = what == "rename an error"  # otherwise the caller gets the base class (ACTOR-77)
            if needs_remedy or (what.startswith(("add", "remove", "rename", "move")) and rng.random() < 0.5):
                remedied.add(number)
            self.changes.append(what)
        self.new = Program("new", self.classes, self.old.classes, frozenset(remedied))
        # The store uses the registered name, so the old version needs no alias for a renamed class.
        back = frozenset(n for n in sorted(remedied) if n not in self.classes and rng.random() < 0.5)
        self.back = Program("back", self.old.classes, self.classes, back)

    def value(self, program: Program, hint: Hint, n: int | None = None) -> object:
        """Draw an abstract value of the type `hint`. If given, `n` becomes the record's field `n`."""
        rng = self.rng
        fresh = next(self.numbers)
        match hint := program.resolve(hint):
            case ("pair", first, second):
                return self.value(program, first), self.value(program, second)
            case (_, first, second):
                return self.value(program, rng.choice((first, second)))
            case "None":
                return None
            case str():
                day = date.min + timedelta(fresh)
                return {"int": fresh, "str": f"s{fresh}", "UUID": UUID(int=fresh), "datetime.date": day}[hint]
            case _:
                owner = program.classes[hint]
        if owner.kind in ENUMS:
            size = rng.randint(0, 2) if owner.kind == "Flag" else 1
            return Members(hint, frozenset(rng.sample(list(owner.parts), size)))
        n = n or self.draw_n(owner)
        fields = {number: self._field(program, owner, part, n) for number, part in sorted(owner.parts.items())}
        return Instance(hint, tuple(fields.items()))

    def draw_n(self, owner: Class) -> int:
        """Draw a new value for a record's field `n`. The rule of another version may reject it."""
        if self.rng.random() < 0.5:
            next(self.numbers)
        return next(filter(owner.accepts, self.numbers))

    def _field(self, program: Program, owner: Class, part: Part, n: int) -> object:
        if part.name == "n":
            return n
        has_default = not isinstance(part.default, Default) and self.rng.random() < 0.5
        has_default &= not (
            part.is_retyped and owner.kind == "NamedTuple"
        )  # a model around it would refuse that
        return part.default if has_default else self.value(program, part.hint)

    # --------------------------------------------------------------------------------------- the first version

    def _draw_classes(self) -> None:
        rng = self.rng
        for kind in ("Enum", rng.choice(ENUMS)):
            values = ["auto()"] * 3 if rng.random() < 0.6 else ["1", "2", "4"]
            self._add(kind, [Part(self._name("M"), default=value) for value in values])
        self._add("NamedTuple", [Part("n"), Part(self._name("f"), self._key())], "key")
        self._add(rng.choice(RECORDS), [Part(self._name("f"), default=next(self.numbers))], "style")
        for _ in range(2):
            number = self._add_record(rng.choice(RECORDS))
        if rng.random() < 0.3:
            self._add_name_collision(number)
        self._add("ApplicationError", [Part("detail", self._hint())], "error")
        self._add_record(rng.choice(RECORDS), "message")
        self._add_record(rng.choice(("dataclass", "BaseModel")), "job")
        self._add("actor", [], "inbox")
        state = self._add(
            "actor", [self._attribute(container) for container in ("Table", "Table", None, None)], "state"
        )
        self.classes[state].drops_unknown_names = rng.random() < 0.3

    def _name(self, prefix: str) -> str:
        return f"{prefix}{next(self.numbers)}"

    def _add(self, kind: str, parts: list[Part], role: str = "") -> int:
        name = self._name(role.title() or "Type")
        module = self.rng.choice(MODULES[1:])
        added = Class(name, module, kind, {next(self.numbers): part for part in parts}, role)
        self.classes[number := next(self.numbers)] = added
        return number

    def _add_record(self, kind: str, role: str = "") -> int:
        fields = [self._new_field(kind) for _ in range(2)]
        number = self._add(kind, [Part("n"), *fields], role)
        self.classes[number].drops_unknown_names = self.rng.random() < 0.15
        return number

    def _add_name_collision(self, original: int) -> int:
        """Add a class with the same name and fields as `original` in another module, and return its number."""
        first = self.classes[original]
        duplicate = self.classes[number := self._add(first.kind, deepcopy(list(first.parts.values())))]
        duplicate.name = first.name
        duplicate.module = self.rng.choice([m for m in MODULES[1:] if m != first.module])
        return number

    def _types(self, kinds: tuple[str, ...], before: int | None = None) -> list[int]:
        """Return the numbers of the value classes of these kinds that are defined before the class `before`."""
        numbers = list(self.classes)
        numbers = numbers if before is None else numbers[: numbers.index(before)]
        return [n for n in numbers if self.classes[n].kind in kinds and self.classes[n].role in ("", "key")]

    def _hint(self, before: int | None = None) -> Hint:
        types = self._types(RECORDS + ENUMS, before)
        hints: list[Hint] = ["int", "str", *types, *types[-2:]]
        first, second = self.rng.choices(hints, k=2)
        return self.rng.choice((first, first, ("pair", first, second), ("union", first, second)))

    def _key(self, *, may_be_record: bool = False) -> Hint:
        first, second = self._types(ENUMS)
        hints: list[Hint] = ["int", "str", "UUID", "datetime.date", first, second]
        hints += [("union", first, second), ("pair", second, "int")]
        if may_be_record:
            hints += [self._types(RECORDS)[0]] * 3
        return self.rng.choice(hints)

    def _constant(self) -> tuple[Hint, object]:
        """Draw a type and a constant default. Enum defaults use the first member, which is never removed."""
        enum = self.rng.choice(self._types(ENUMS))
        member = Members(enum, frozenset({min(self.classes[enum].parts)}))
        constants: list[tuple[Hint, object]] = [("int", next(self.numbers)), (OPTIONAL, None), (enum, member)]
        return self.rng.choice(constants)

    def _new_field(self, kind: str, before: int | None = None) -> Part:
        name = self._name("f")
        chance = self.rng.random()
        if chance < 0.2 and kind != "NamedTuple":
            return Part(name, "UUID", Default.VARIES)
        return Part(name, *self._constant()) if chance < 0.55 else Part(name, self._hint(before))

    def _field_with_factory(self) -> Part:
        """Draw a field whose default factory is a record class, or a function that builds a literal."""
        name = self._name("f")
        if self.rng.random() < 0.5:
            return Part(name, ("pair", "int", "str"), (next(self.numbers), "en"), has_factory=True)
        style = self.old.number_of("style")
        defaults = tuple((number, part.default) for number, part in self.classes[style].parts.items())
        return Part(name, style, Instance(style, defaults), has_factory=True)

    def _attribute(self, container: str | None = None) -> Part:
        container = container or self.rng.choice(("", "", "", "list", "dict", "Counter", "Table"))
        name = self._name("a")
        hint = "int" if container == "Counter" else self._hint()
        if container:
            return Part(name, hint, None, container, self._key(may_be_record=True))
        return self.rng.choice(
            (Part(name, "UUID", Default.VARIES), Part(name, *self._constant()), Part(name, hint, None))
        )

    # ------------------------------------------------------------------------------------------- the changes

    def _changes(self) -> Iterator[Change]:
        """Yield every possible refactoring. The caller changes each thing once, since two changes
        may cancel.
        """
        for number, each in self.classes.items():
            yield from self._changes_of_class(number, each)
            if each.kind in ENUMS:
                yield from self._changes_of_enum(number, each)
            elif each.role == "state":
                yield from self._changes_of_actor(each)
            elif each.kind in RECORDS and each.role != "style":
                yield from self._changes_of_record(number, each)

    def _changes_of_class(self, number: int, each: Class) -> Iterator[Change]:
        if each.kind == "actor":
            return
        both = [*self.old.classes.values(), *self.classes.values()]
        taken = {other.module for other in both if other.name == each.name}
        if free := [module for module in MODULES[1:] if module not in taken]:
            yield "move a class", number, partial(setattr, each, "module", self.rng.choice(free))
        what = "rename an error" if each.role == "error" else "rename a class"
        yield what, number, partial(setattr, each, "name", self._name("Renamed"))
        if each.kind in RECORDS and not each.role:
            yield "remove a class", number, partial(self.classes.pop, number)
        if each.kind in RECORDS and not each.role and len(taken) == 1:
            yield "give a class a twin", number, lambda: self._add_table(self._add_name_collision(number))

    def _changes_of_enum(self, number: int, each: Class) -> Iterator[Change]:
        members = list(each.parts.values())
        value = "auto()" if members[0].default == "auto()" else str(1 << 20)
        added = {next(self.numbers): Part(self._name("M"), default=value)}
        yield "add a member", -number, lambda: self._shuffle(each, added)
        yield "append a member", -number, lambda: each.parts.update(added)
        yield "reorder members", -number, lambda: self._shuffle(each, {})
        yield "swap values", -number, lambda: self._set_values(each, self.rng.sample(["1", "2", "4"], 3))
        if each.kind == "Enum":
            yield "retype values", -number, lambda: self._set_values(each, ["'x'", "'y'", "'z'"])
        for n, member in each.parts.items():
            yield "rename a member", n, partial(setattr, member, "name", self._name("M"))
            if n != min(each.parts) and len(members) > 2:
                yield "remove a member", n, partial(each.parts.pop, n)

    def _changes_of_record(self, number: int, each: Class) -> Iterator[Change]:
        fresh = next(self.numbers)
        added = self._new_field(each.kind, number)
        yield "add a field", fresh, lambda: self._shuffle(each, {fresh: added})
        with_default = Part(self._name("f"), default=next(self.numbers))
        yield "add a field with a default", fresh, lambda: self._shuffle(each, {fresh: with_default})
        if each.role != "key":
            with_factory = self._field_with_factory()
            yield "add a field with a factory", fresh, lambda: self._shuffle(each, {fresh: with_factory})
        if each.kind != "NamedTuple":
            yield "tighten validation", -number, partial(setattr, each, "has_rule", True)
        yield "reorder fields", -number, lambda: self._shuffle(each, {})
        may_be_tuple = each.role != "job" and all(
            part.default != Default.VARIES for part in each.parts.values()
        )
        kinds = [kind for kind in RECORDS if kind != each.kind and (may_be_tuple or kind != "NamedTuple")]
        if each.role != "key":
            yield "change the kind of a record", -number, partial(setattr, each, "kind", self.rng.choice(kinds))
        for n, part in each.parts.items():
            if part.name != "n":
                yield from self._changes_of_part("a field", each, n, self._hint(number))

    def _changes_of_actor(self, each: Class) -> Iterator[Change]:
        fresh = next(self.numbers)
        added = self._attribute()
        yield "add an attribute", fresh, lambda: each.parts.update({fresh: added})
        for n, part in each.parts.items():
            yield from self._changes_of_part(
                "an attribute", each, n, part.hint if part.container else self._hint()
            )
            if part.container:
                containers = {"list", "dict", "Table", *["Counter"] * (part.hint == "int")} - {part.container}
                yield (
                    "change a holder",
                    n,
                    partial(setattr, part, "container", self.rng.choice(sorted(containers))),
                )
                yield "retype keys", n, partial(setattr, part, "key", self._key(may_be_record=True))

    def _changes_of_part(self, what: str, owner: Class, number: int, hint: Hint) -> Iterator[Change]:
        part = owner.parts[number]
        yield f"rename {what}", number, partial(setattr, part, "name", self._name("renamed"))
        yield f"use stored_as for {what}", number, partial(part.rename_in_code, self._name("renamed"))
        yield f"remove {what}", number, partial(owner.parts.pop, number)
        if hint != part.hint:
            yield f"retype {what}", number, partial(vars(part).update, hint=hint, is_retyped=True)
        if type(part.default) is int:
            yield "change a default", number, partial(setattr, part, "default", next(self.numbers))

    def _shuffle(self, owner: Class, added: dict[int, Part]) -> None:
        parts = list((owner.parts | added).items())
        owner.parts = dict(self.rng.sample(parts, len(parts)))

    def _set_values(self, owner: Class, values: list[str]) -> None:
        for member, value in zip(owner.parts.values(), values, strict=False):
            member.default = value

    def _add_table(self, hint: Hint) -> None:
        state = self.classes[self.old.number_of("state")]
        state.parts[next(self.numbers)] = Part(self._name("a"), hint, None, "Table")
