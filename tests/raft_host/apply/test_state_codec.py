"""`encode_state` and `decode_state` give the apply callback's snapshots the rules of replicated state."""

import asyncio
import copy
import enum
import itertools
import json
import sys
import types
from collections import Counter, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

import casty
from casty import SerializationError
from tests.cluster.harness import BOUND, node


class Unit(enum.Enum):
    KG = 1


@dataclass
class Item:
    amount: int
    unit: Unit = Unit.KG
    parts: list[Item] = field(default_factory=list)


class Bag:
    def __init__(self, items):
        self.items = items


def knowing(cls=Item, name=None, **conversion):
    system = node(size=1)
    system.register_type(cls, name, **conversion)
    return system


def restored(state):
    return knowing().decode_state(knowing().encode_state(state))


def define(monkeypatch, module, *fields):
    """Define a dataclass `Row` in a new module, as another version of an application would."""
    cls = make_dataclass("Row", fields, module=module)
    monkeypatch.setitem(sys.modules, module, types.ModuleType(module))
    sys.modules[module].Row = cls
    return cls


@pytest.mark.parametrize(
    "state",
    [
        None,
        {17: (2, "kg")},
        {"tags": {"a"}, (1, 2): frozenset({Unit.KG}), "price": Decimal("1.50"), "big": 2**80},
        [Counter("aa"), defaultdict(list, a=[1]), deque([1], 3)],
        datetime(2030, 7, 1, tzinfo=ZoneInfo("Europe/Paris")),
        {number: Item(number) for number in range(100)},
        Item("not an int"),
    ],
    ids=lambda state: type(state).__name__,
)
def test_a_state_comes_back_equal_and_with_the_same_types(state):
    assert restored(state) == state
    assert repr(restored(state)) == repr(state)


def test_the_format_stays_readable():
    data = b"\xc1\x01\x00\x00\x00\x01\x90\x81\x11\xc7\x05\x03\x92\x02\xa2kg"
    assert knowing().decode_state(data) == {17: (2, "kg")}


def test_an_object_under_two_keys_comes_back_as_one_object():
    items = [Item(number) for number in range(20)]
    state = restored({"all": items, "by amount": {item.amount: item for item in items}, "equal": Item(3)})
    assert state["by amount"][3] is state["all"][3]
    assert state["equal"] is not state["all"][3]


def dependent_items(count, cls=Item):
    items = []
    for amount in range(count):
        items.append(cls(amount, parts=items[-2:]))
    return items


@dataclass(eq=False)
class CheckedItem:
    amount: int
    parts: list[CheckedItem]

    def __post_init__(self):
        assert self.amount >= 0


@pytest.mark.parametrize("cls", [Item, CheckedItem])
@pytest.mark.parametrize("step", [1, -1])
def test_each_of_many_objects_that_hold_each_other_is_written_once(cls, step):
    data = knowing(cls).encode_state(dependent_items(300, cls)[::step])
    items = knowing(cls).decode_state(data)[::step]
    assert [item.amount for item in items] == [*range(300)]
    assert all(item.parts[-1] is before for before, item in itertools.pairwise(items))
    assert len(data) < 300 * 200


def test_objects_that_hold_each_other_can_be_migrated():
    def migrate(stored):
        return {"note": str(stored["amount"])} | stored

    fields = ["amount", "unit", "parts", "note"]
    new = make_dataclass("Item", fields, namespace={"migrate": staticmethod(migrate)})
    data = knowing(Item, "shop:Item").encode_state(dependent_items(40))
    reader = knowing(new, "shop:Item")
    reader.register_type(Unit)
    items = reader.decode_state(data)
    assert [item.note for item in items] == [*map(str, range(40))]
    assert items[-1].parts[-1] is items[-2]


@pytest.mark.parametrize("team", [[*map(str, range(300))], (*range(300),), frozenset(range(300)), ([],)])
def test_an_object_that_many_others_hold_is_written_once(team):
    data = knowing().encode_state({number: {"team": team} for number in range(3000)})
    users = knowing().decode_state(data)
    assert users[0]["team"] == team
    assert len({id(user["team"]) for user in users.values()}) == 1
    assert len(data) < 3000 * 25  # the name collisions of all other tests take some of this


def test_shared_objects_may_be_keys_elements_and_defaults():
    nodes = [CheckedItem(amount, ()) for amount in range(50)]
    rows = [Item(amount) for amount in range(8)]
    state = [dict(zip(nodes, reversed(nodes), strict=True)), {*nodes}, rows, rows[3].parts]
    following, every, rows, parts = restored(state)
    assert {*following} == {*following.values()} == every
    assert [row.parts is parts for row in rows] == [amount == 3 for amount in range(8)]


def test_a_snapshot_that_repeats_its_shared_objects_stays_readable():
    """Casty 2.0 wrote `[shared, shared]` like this."""
    first, second = knowing().decode_state(bytes.fromhex("c101000000019092d61492009101d61492009101"))
    assert first is second
    assert first == [1]


@dataclass
class ItemWithTray:
    def __post_init__(self):
        self.tray = []


@dataclass
class ShelfOfTray:
    item: ItemWithTray

    def __post_init__(self):
        self.tray = self.item.tray


def test_a_constructor_may_take_an_object_that_a_nested_one_builds():
    shelf = restored(ShelfOfTray(ItemWithTray()))
    assert shelf.tray is shelf.item.tray


def test_an_object_that_a_constructor_builds_cannot_have_a_second_holder():
    item = ItemWithTray()
    first, second = restored([item, item])
    assert first is second
    with pytest.raises(SerializationError, match=r"ItemWithTray\.tray is also held elsewhere"):
        knowing().encode_state([item, item.tray])


def test_an_object_that_a_decode_function_would_copy_is_refused():
    system = knowing(Bag, encode=lambda bag: bag.items, decode=lambda items: Bag(copy.copy(items)))
    items = [1]
    with pytest.raises(SerializationError, match="would be restored as two"):
        system.encode_state([Bag(items), items])


def test_a_state_that_contains_itself_is_refused():
    item = Item(0)
    item.parts = [Item(number, parts=[item]) for number in range(10)]
    with pytest.raises(SerializationError, match="contains itself"):
        knowing().encode_state(item)


def test_a_state_may_be_far_larger_than_a_frame():
    system = node(size=1, max_frame_size=1 << 20)
    state = {number: bytes(1 << 20) for number in range(5)}
    assert system.decode_state(system.encode_state(state)) == state


@pytest.mark.parametrize("data", [b"", b"5", json.dumps({"a": 1}).encode(), b"\xc1\x01\xff"])
def test_data_in_another_format_is_refused(data):
    with pytest.raises(SerializationError, match="is not a result of encode_state"):
        knowing().decode_state(data)


def test_a_changed_class_is_refused_unless_it_migrates():
    old = make_dataclass("Flag", [("countries", str)])
    data = knowing(old, "flag").encode_state([old("de")] * 10)
    fields = [("countries", tuple[str, ...])]
    with pytest.raises(SerializationError, match="does not match the field's current type"):
        knowing(make_dataclass("Flag", fields), "flag").decode_state(data)
    migrate = staticmethod(lambda stored: {"countries": (stored["countries"],)})
    new = make_dataclass("Flag", fields, namespace={"migrate": migrate})
    assert knowing(new, "flag").decode_state(data) == [new(("de",))] * 10


def test_a_class_may_move_and_gain_a_field(monkeypatch):
    old = define(monkeypatch, "state_before", "x")
    data = knowing(old).encode_state(old(1))
    monkeypatch.delitem(sys.modules, "state_before")
    new = define(monkeypatch, "state_after", "x", ("y", int, 5))
    assert knowing(new).decode_state(data) == new(1, 5)


def test_a_removed_class_is_not_read_as_another_that_had_the_same_name(monkeypatch):
    removed, kept = define(monkeypatch, "state_removed", "x"), define(monkeypatch, "state_kept", "x")
    writer = knowing(removed)
    writer.register_type(kept)
    data = writer.encode_state(removed(1))
    monkeypatch.delitem(sys.modules, "state_removed")
    with pytest.raises(SerializationError, match="may be another class"):
        knowing(kept).decode_state(data)


def test_a_class_that_a_restarted_node_would_not_know_is_refused_when_it_is_encoded(monkeypatch):
    row = define(monkeypatch, "state_library", "x")
    with pytest.raises(SerializationError, match=r"register_type\(Row\).*before set_snapshot_callbacks"):
        knowing().encode_state({"rows": [row(1)]})


@pytest.mark.parametrize("is_started", [False, True])
async def test_a_class_must_be_registered_before_a_restore_could_run(monkeypatch, is_started):
    early, late = define(monkeypatch, "state_early", "x"), define(monkeypatch, "state_late", "x")
    system = node(size=1)

    def setup():
        system.set_apply_callback(lambda command: None)
        system.set_snapshot_callbacks(bytes, lambda data: None)
        system.register_type(early)

    if not is_started:
        setup()
    async with system:
        if is_started:
            setup()
        await asyncio.sleep(0)
        system.register_type(late)
        assert system.decode_state(system.encode_state(early(1))) == early(1)
        with pytest.raises(SerializationError, match="registered too late"):
            system.encode_state(late(1))


async def test_an_embedded_node_restores_classes_that_no_command_mentions(tmp_path):
    stock = {}
    applied = []

    def setup(system):
        def apply(number: int):
            applied.append(number)
            stock[number] = Item(number)

        system.set_apply_callback(apply)
        system.set_snapshot_callbacks(
            lambda: system.encode_state(stock), lambda data: stock.update(system.decode_state(data))
        )

    async with casty.embedded(tmp_path, setup) as system:
        assert await system.append_command(17, timeout=BOUND)
        assert await system.create_snapshot()
    stock.clear()
    async with casty.embedded(tmp_path, setup):
        assert (stock, applied) == ({17: Item(17)}, [17])


@pytest.mark.extended
def test_many_threads_may_encode_and_decode_at_once():
    system = knowing()
    states = [[Item(number, parts=[Item(size)]) for number in range(size)] * 2 for size in range(200, 216)]
    with ThreadPoolExecutor(4) as threads:
        assert (
            list(threads.map(lambda state: system.decode_state(system.encode_state(state)), states)) == states
        )
