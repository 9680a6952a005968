"""Converts attributes stored by another version to the current actor class (ACTOR-61, ACTOR-95)."""

from collections.abc import Callable, Collection, Mapping
from typing import Final, NamedTuple, cast

from casty.base.exceptions import text_of
from casty.errors import SerializationError
from casty.replicated.api.table import Table, state_of
from casty.replicated.execution.actor_class import ActorClass, Values
from casty.replicated.execution.sharing import SharedObjects, SharingError
from casty.replicated.store.keys import ANY_TYPE, NO_METADATA, UNKNOWN_SUFFIX, TypeMetadata, looks_renamed
from casty.serialization.dataclass_codec import listed
from casty.serialization.migration import StoredValues
from casty.serialization.stored_names import rename_advice

_MIGRATE: Final = "the static method `migrate(stored: dict) -> dict`"


class ShapeError(Exception):
    """The stored attributes do not match the class. The message describes the difference and the fix."""


class MigratedState(NamedTuple):
    """An actor's stored attributes after conversion to the current class."""

    values: Values
    """The attributes that the class defines."""
    others: Values
    """Attributes that `migrate` returned, but that the class does not define."""
    unread: list[str]
    """The stored names of the unknown attributes that are preserved unchanged."""
    is_converted: bool


class Migration:
    """Migrates one actor's stored record, given the record's attribute names and type metadata.

    `shared` receives the record's shared objects while its attributes are read.
    """

    __slots__ = ("_class", "_may_be_from_0_3", "_metadata", "_shared", "_stored")

    def __init__(
        self,
        actor_class: ActorClass,
        stored: Collection[str],
        metadata: Mapping[str, TypeMetadata],
        shared: SharedObjects,
        *,
        may_be_from_0_3: bool,
    ) -> None:
        self._may_be_from_0_3 = may_be_from_0_3
        self._class = actor_class
        self._stored = stored
        self._metadata = metadata
        self._shared = shared

    def run(self, read: Callable[[str], object]) -> MigratedState:
        """Convert the stored attributes to the class's names and types. `read` decodes one attribute.

        Raises:
            ShapeError: The attributes cannot be converted.
            SerializationError: An attribute that the class defines cannot be decoded.
        """
        keys = {key.removesuffix(UNKNOWN_SUFFIX): key for key in self._stored}
        values: Values = {}
        for name, key in keys.items():
            try:
                if name in self._class.attributes or self._class.migrate is not None:
                    values[name] = read(key)
            except SerializationError:
                if name in self._class.attributes:
                    raise
        unread = keys.keys() - values.keys()
        names = set(values)
        mismatches = self._class.mismatches(values, self._metadata)
        is_converted = bool(mismatches)
        if self._class.migrate is not None and self._class.attributes != keys.keys():
            values = self._migrated(values, unread, may_repeat=not mismatches)
        elif (mismatches := self._convert(values, mismatches)) and self._class.migrate is not None:
            values = self._migrated(values, unread, may_repeat=False)
        else:
            self._reject_mismatches(values, mismatches)
        kept = [key for name, key in keys.items() if name in unread and name not in values]
        if looks_renamed([*(keys.get(name, name) for name in values), *kept], self._class.attributes):
            raise self._rename_error({*values, *unread})
        is_converted |= not names.issuperset(values)
        new = self._class.attributes - values.keys()
        if new:
            values = self._with_initial(values, new)
        others = {name: values.pop(name) for name in list(values) if name not in self._class.attributes}
        return MigratedState(values, others, kept, is_converted)

    def _convert(self, values: Values, mismatches: dict[str, str]) -> dict[str, str]:
        """Convert mismatched collections in place, and return the remaining type mismatches."""
        for name in list(mismatches):
            converted = self._class.types[name].convert(values[name])
            if converted is None:
                continue
            if self._would_split(values, name, converted):
                mismatches[name] += ", and converting it would split an object that the state holds twice"
            else:
                values[name] = converted
                del mismatches[name]
        return mismatches

    def _would_split(self, values: Values, name: str, converted: object) -> bool:
        """Return whether replacing an attribute by `converted` would make two objects of a shared one."""
        if any(each is values[name] for each in self._shared.values()):
            return True
        if self._shared and converted.__class__ is Table:
            try:
                self._class.check_sharing(values | {name: converted})
            except SharingError:
                return True
        return False

    def _with_initial(self, values: Values, new: Collection[str]) -> Values:
        """Fill in new attributes with their initial values.

        These must be constant: queries save nothing, so each query would otherwise see a different value.
        """
        if differing := self._class.varying_defaults(new):
            why = f"the initial value of {listed(differing)} may differ each time, so set it in {_MIGRATE}"
            raise self._error(why)
        if not self._class.are_independent(new, self._class.sample_attributes()):
            why = f"the initial value of {listed(sorted(new))} shares an object with a stored attribute"
            raise self._error(f"{why}, so set it in {_MIGRATE}")
        return self._class.initial(overrides=values)

    def _migrated(
        self,
        stored_values: Values,
        unread: set[str],
        *,
        may_repeat: bool,
    ) -> Values:
        """Call the actor's `migrate` hook, then check and convert the result.

        The names of attributes that the hook did not use are added to `unread`.
        """
        faults = {
            name: state_of(each).fault() for name, each in stored_values.items() if each.__class__ is Table
        }
        values = stored_values | {
            name: state_of(stored_values[name]).as_dict() for name in faults if faults[name]
        }
        before = self._class.snapshot(values) if may_repeat else {}
        given = StoredValues(values)
        migrated = self._call_migrate(given)
        unused = given.unread(migrated)
        migrated |= {name: values[name] for name in unused}
        if may_repeat and migrated.keys() == values.keys() and self._class.snapshot(migrated) != before:
            why = "`migrate` only changes values, so it would run on every message; remove the old name"
            raise self._error(why)
        sources = {id(value): name for name, value in values.items()}
        old_names = {name: sources[id(value)] for name, value in migrated.items() if id(value) in sources}
        old_names |= {name: name for name in values if name in migrated and migrated[name] is values[name]}
        for name, old in old_names.items():
            if name == old and name not in self._class.attributes and (name in unused or faults.get(name)):
                unread.add(name)
                del migrated[name]
            elif name in self._class.attributes and faults.get(old):
                migrated[name] = stored_values[old]  # so that the check below reports its outdated keys
        own_metadata = {
            name: (kind.kind, ()) for name, kind in self._class.types.items() if kind.cls is not Table
        }
        old_metadata = {name: self._metadata.get(old, NO_METADATA) for name, old in old_names.items()}
        self._convert(migrated, self._class.mismatches(migrated, old_metadata))
        # `migrate`, like `receive`, may give a value that it creates any type.
        mismatches = self._class.mismatches(migrated, own_metadata | old_metadata)
        self._reject_mismatches(migrated, mismatches)
        # Check now that the result can be saved. A later failure would be blamed on the message.
        if not (may_repeat and migrated.keys() <= values.keys()):
            try:
                self._class.check_sharing(migrated)
            except SharingError as error:
                raise self._error(f"after `migrate`, {error}") from None
        return migrated

    def _call_migrate(self, given: StoredValues) -> Values:
        assert self._class.migrate is not None, "the caller has checked it"
        try:
            result = self._class.migrate(given)
        except Exception as error:
            raise self._error(f"`migrate` raised {text_of(error, repr)}") from error
        kind = type(result)
        if not issubclass(kind, dict) or not all(type(name) is str for name in cast("Values", result)):
            raise self._error(f"`migrate` returned {kind.__name__}; expected a dict keyed by attribute name")
        return dict(cast("Values", result))

    def _rename_error(self, found: set[str]) -> ShapeError:
        """Build the error for a record whose attribute names, `found`, include unknown ones and lack others."""
        missing = [self._class.stored_names.in_code(name) for name in self._class.attributes - found]
        advice = rename_advice(missing, found - self._class.attributes)
        if self._class.migrate is None:
            remedy = "define"
        else:
            remedy = "rename or remove the old attributes in"
        return self._error(f"that looks like a rename. {advice}. Otherwise, {remedy} {_MIGRATE}")

    def _reject_mismatches(self, values: Values, mismatches: Mapping[str, str]) -> None:
        """Raise ShapeError for a value that still has the wrong type, except an untyped number of format 4."""
        for name, why in mismatches.items():
            if self._metadata.get(name, NO_METADATA)[0] == ANY_TYPE:
                continue
            # In such a record, 4.5 in an attribute that begins as 0 does not show that the class has changed.
            # The class may have changed all the same, which is why `migrate` sees the value first.
            if not (self._may_be_from_0_3 and self._class.types[name].was_untyped_in_0_3(values[name])):
                raise self._mismatch_error(name, why)

    def _mismatch_error(self, name: str, why: str) -> ShapeError:
        remedy = f"convert it in {_MIGRATE}"
        if self._class.types[name].cls is Table:
            remedy += ", which must make a new Table from the old `items()`"
        return ShapeError(f"attribute {name!r} does not match {self._class.kind.__qualname__}: {why}; {remedy}")

    def _error(self, why: str) -> ShapeError:
        theirs = listed(sorted(key.removesuffix(UNKNOWN_SUFFIX) for key in self._stored))
        mine = listed(sorted(self._class.attributes))
        return ShapeError(
            f"it has the attributes {theirs}, and {self._class.kind.__qualname__} has {mine}: {why}"
        )
