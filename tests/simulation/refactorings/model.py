"""A codec-independent model, based on the manual, of how one version reads another's data.

A value must be read with its original meaning or be refused. Where the manual promises that a value stays
readable, it must not be refused.
"""

from typing import Final, NamedTuple, cast
from unittest.mock import ANY

from tests.simulation.refactorings.program import (
    ENUMS,
    FILLED,
    Class,
    Default,
    Hint,
    Instance,
    Members,
    Part,
    Program,
)

UNREADABLE: Final = "<cannot be read>"
"""A placeholder for a value that the reader cannot represent. No real value equals it."""


class Written(NamedTuple):
    """An abstract value, and the version that wrote it."""

    writer: Program
    abstract: object


class Attribute(NamedTuple):
    """The stored content of an actor attribute. Anything but a mapping has one row, with the key None."""

    part: Part
    rows: list[Written]
    writers: list[Program]


type State = dict[int, Attribute]
type Row = tuple[object, object]


class Reading:
    """A prediction of what the program version `reader` gets when it decodes values that another version wrote.

    `kind` is "stored", "command", "message" or "reply". After `read`, `is_possible` says whether that version
    can represent the values, and `is_promised` whether the manual guarantees that it reads them.
    """

    def __init__(self, reader: Program, kind: str = "stored") -> None:
        self.reader = reader
        self.kind = kind
        self.is_promised = True
        self.is_possible = True
        self.has_same_fields = True
        """Whether both versions give the records that were read the same stored field names and rules."""
        self.has_mistyped_model = False
        """Whether `migrate` has given a live pydantic model a field that its validation may reject."""

    def read(self, written: Written) -> object:
        """Predict the value that this program version decodes from `written`, which another version encoded."""
        writer, abstract = written
        match abstract:
            case Instance(number) | Members(number) if not self._finds(writer, number):
                return self._unreadable()
            case Instance():
                return self._instance(writer, abstract)
            case Members(number, members):
                theirs = writer.classes[number].parts
                mine = self.reader.classes[number].parts
                if not members <= mine.keys():
                    return self._unreadable()
                for member in members:
                    self._compare_names(member, theirs[member], mine[member])
                return abstract
            case tuple():
                return tuple(self.read(Written(writer, each)) for each in cast("tuple[object, ...]", abstract))
            case _:
                return abstract

    def _unreadable(self) -> object:
        self.is_promised = self.is_possible = False
        return UNREADABLE

    def _finds(self, writer: Program, number: int) -> bool:
        """Return whether this program version still has the class `number` that the version `writer` used.

        Clear `is_promised` if the class was renamed, or was moved while another class has its name, because the
        manual does not guarantee that such data stays readable. Nor can a member expect a class that only the
        messages of a later version name (ACTOR-108).
        """
        if number not in self.reader.classes:
            return False
        if self.kind == "message":
            self.is_promised &= self.reader.accepts_from_clients(number)
        theirs, mine = (
            program.other[number] if number in dict(program.old_names()) else program.classes[number]
            for program in (writer, self.reader)
        )
        versions = writer.classes, writer.other, self.reader.classes, self.reader.other
        has_collision = any(
            each.name == mine.name and n != number for one in versions for n, each in one.items()
        )
        may_move = not has_collision and not (self.kind == "command" and mine.kind == "Flag")
        self.is_promised &= theirs.name == mine.name and (theirs.module == mine.module or may_move)
        return True

    def _compare_names(self, number: int, theirs: Part, mine: Part) -> None:
        self.is_promised &= theirs.stored_name == mine.stored_name or number in self.reader.remedied

    def _instance(self, writer: Program, instance: Instance) -> object:
        theirs = writer.classes[instance.number].parts
        mine = self.reader.classes[instance.number].parts
        stored = dict(instance.fields)
        unknown = stored.keys() - mine.keys() - self.reader.remedied
        owner = self.reader.classes[instance.number]
        self.has_same_fields &= _signature(owner) == _signature(writer.classes[instance.number])
        is_valid = all(owner.accepts(cast("int", stored[n])) for n, part in theirs.items() if part.name == "n")
        if self.kind == "message" and not is_valid:
            return self._unreadable()
        if self.kind != "command":
            self.is_promised &= not (unknown and mine.keys() - stored.keys())  # like a rename
        if self.kind != "reply" and any(stored[number] != theirs[number].default for number in unknown):
            return self._unreadable()  # a client stores nothing, so it may ignore fields
        if self.kind == "command":  # a field that the writer's `migrate` names cannot be skipped
            self.is_promised &= unknown.isdisjoint(writer.named_in_migrate(instance.number))
        for number in stored.keys() - mine.keys():  # `migrate` gets the value of a removed field, too
            # Only the store can skip a field at its default. A client sends it like any other.
            if self.kind == "message" or stored[number] != theirs[number].default:
                removed = Reading(self.reader, self.kind)
                removed.read(Written(writer, stored[number]))
                self.is_promised &= removed.is_promised
        fields: dict[int, object] = {}
        for number, part in sorted(mine.items()):
            if number in stored:
                self._compare_names(number, theirs[number], part)
                self.is_promised &= writer.resolve(theirs[number].hint) == self.reader.resolve(part.hint)
                fields[number] = self.read(Written(writer, stored[number]))
            else:
                fields[number] = self._missing(number, part)
        return Instance(instance.number, tuple(fields.items()))

    def _missing(self, number: int, part: Part) -> object:
        is_stored = self.kind in ("stored", "command")
        if number in self.reader.remedied and part.is_filled_by_migrate:
            if part.hint != "int" and not is_stored:
                # `FILLED` does not have the field's type, which pydantic checks in a live value.
                owners = (each.kind for each in self.reader.classes.values() if number in each.parts)
                self.has_mistyped_model |= "BaseModel" in owners
                self.is_promised &= self.kind != "reply" and not self.has_mistyped_model
            return FILLED
        if not isinstance(part.default, Default):
            return part.default
        return ANY if part.default is Default.VARIES and not is_stored else self._unreadable()

    # ------------------------------------------------------------------------------------ the state of an actor

    def read_state(self, state: State) -> dict[int, dict[object, object]]:
        """Predict the rows that this program version loads from an actor's stored `state`, by attribute
        number.
        """
        parts = self.reader.attributes
        self.is_promised &= not (parts.keys() - state.keys() and state.keys() - parts.keys())  # like a rename
        return {number: self._rows(number, state.get(number)) for number in parts}

    def _rows(self, number: int, stored: Attribute | None) -> dict[object, object]:
        part = self.reader.attributes[number]
        if stored is None:
            return {} if part.container else {None: self._missing(number, part)}
        self._compare_names(number, stored.part, part)
        containers = {stored.part.container, part.container}
        if len(containers) > 1 and "list" in containers:
            return {None: self._unreadable()}
        self.is_promised &= len(containers) == 1 or containers == {"dict", "Table"}
        if "Table" in containers:
            self.is_promised &= len(containers) == 1 or not may_collide(part)
            for writer in stored.writers:
                key = writer.attributes[number].key
                hint = writer.attributes[number].hint
                self.is_promised &= writer.resolve(hint) == self.reader.resolve(part.hint)
                self.is_promised &= key == part.key and _shape(writer, key) <= _shape(self.reader, key)
        self.is_promised &= bool(part.container) or stored.part.hint == part.hint
        return dict(map(self._row, stored.rows))

    def after_write(self, state: State, rows: dict[int, Row]) -> State:
        """Return an actor's stored `state` after this program version writes `rows`, given by attribute number.

        A Table's other rows remain as their original version wrote them.
        """
        after = dict(state)
        reader = self.reader
        for number, part in reader.attributes.items():
            stored = state.get(number)
            if stored is None or not stored.part.container == part.container == "Table":
                stored = Attribute(
                    part, [Written(reader, row) for row in self._rows(number, stored).items()], []
                )
            kept = stored.rows
            if number in rows:
                kept = [each for each in kept if self._row(each)[0] != rows[number][0]]
                kept.append(Written(reader, rows[number]))
            after[number] = Attribute(part, kept, [*stored.writers, reader])
        return after

    def _row(self, row: Written) -> Row:
        return cast("Row", self.read(row))


def _signature(record: Class) -> object:
    return {part.stored_name for part in record.parts.values()}, record.has_rule


def may_collide(part: Part) -> bool:
    """Return whether a mapping attribute's keys are a union of two enums, whose values may clash in a Table."""
    return isinstance(part.key, tuple) and part.key[0] == "union"


def _shape(program: Program, hint: Hint) -> set[object]:
    """Return the names and values that determine key order. Changing one may make a Table unreadable."""
    match hint := program.resolve(hint):
        case (_, first, second):
            return _shape(program, first) | _shape(program, second)
        case int() if program.classes[hint].kind in ENUMS:
            return {(member.name, member.value) for member in program.types[hint]}
        case int():
            inner = (_shape(program, part.hint) for part in program.classes[hint].parts.values())
            parts = program.classes[hint].parts.values()
            stored_names = {part.name: part.stored_name for part in parts}
            return {tuple(stored_names[name] for name in program.types[hint]._fields)}.union(*inner)
        case _:
            return set()
