"""A conversion ignores exactly the log entries that the members of 0.2 ignored."""

import pytest

from casty.conversion.files import OldData
from casty.conversion.machines import Machines
from casty.conversion.result import NeedsOldCodeError, convert
from casty.raft.types import Configuration, Entry, EntryKind, Snapshot
from casty.serialization.packing import pack, unpack

FIRST, SECOND = (number.to_bytes(16) for number in (1, 2))


def with_header(header, data):
    return b"\xc1" + len(pack(header)).to_bytes(4) + pack(header) + data


def command(value, machine="", *, session=0, sequence=0, after=0, time=0):
    return with_header([time, machine, session, sequence, 0, after], pack(value))


def open_session(count_max=10, idle_max=1000):
    return command([count_max, idle_max, 10, 10], "$sessions")


def transaction(origin, version_read, record, *writes):
    return command([[origin, b"acart", version_read, record, writes, "ok", b""]], "$replicas")


def old_data(*commands, state=None):
    log = [Entry(1, EntryKind.COMMAND, data) for data in commands]
    return OldData(1, Snapshot(0, 1, (), Configuration(bytes(16), ())), 4, state, log, None)


def applied(*commands, state=None):
    return [unpack(each.data) for each in Machines(old_data(*commands, state=state)).commands.get("", [])]


def test_duplicate_and_out_of_order_commands_have_no_effect():
    one = command("one", session=1, sequence=1)
    two = command("two", session=1, sequence=2, after=1)
    assert applied(open_session(), two, one, one, two, two) == ["one", "two"]


def test_the_snapshots_sessions_recognize_a_duplicate():
    state = with_header([5, [[10, 1000, 10, 10], [[7, 5, 1, 1, []]]], []], b"")
    commands = [command(sequence, session=7, sequence=sequence) for sequence in (1, 2)]
    assert applied(*commands, state=state) == [2]


@pytest.mark.parametrize(("time", "expected"), [(1000, ["late"]), (1001, [])])
def test_an_idle_session_expires(time, expected):
    assert applied(open_session(), command("late", session=1, sequence=1, time=time)) == expected


def test_the_least_recently_used_session_ends_at_the_limit():
    used = command("used", session=1, sequence=1)
    later = [command(session, session=session, sequence=2) for session in (1, 2, 4)]
    assert applied(open_session(2), open_session(2), used, open_session(2), *later) == ["used", 1, 4]


def test_a_recovered_command_keeps_its_index():
    wrapped = with_header([0, "$recovered", 0, 0, 0, 0], (42).to_bytes(8) + command("x"))
    assert Machines(old_data(wrapped)).commands == {"": [(42, 1, pack("x"))]}


def test_a_transaction_on_an_outdated_state_has_no_effect_and_may_be_retried():
    machines = Machines(
        old_data(
            open_session(),
            transaction([], b"", FIRST + b"state"),
            transaction([1, 1, 0, 0], b"", SECOND + b"outdated"),
            transaction([1, 1, 0, 0], FIRST, SECOND, [b"rrow", b"retried"]),
            transaction([1, 1, 0, 0], SECOND, None, [b"rrow", b"duplicate"]),
            transaction([b"o", b"odelivered"], SECOND, None, [b"rrow", b"delivered twice"]),
        )
    )
    assert dict(machines.replicas.items(b"", b"z")) == {b"acart": SECOND + b"state", b"rrow": b"retried"}


def test_a_state_machines_commands_are_refused_unless_it_is_retired():
    commands = [command(1, "total"), command("x"), command(2, "total")]
    with pytest.raises(NeedsOldCodeError, match="total: 2, from entry 1 to entry 3"):
        convert(old_data(*commands))
    retired = with_header([0, None, [["$retired:total", 0]]], b"")
    assert len(convert(old_data(*commands, state=retired)).log) == 1


def test_a_message_for_an_actor_on_one_node_becomes_a_dead_letter():
    letter = [b"oprinter\0n2\0cart\0" + FIRST, bytes(8) + pack([pack("hello"), None, bytes(16)])]
    converted = convert(old_data(transaction([], b"", None, letter)))
    assert b"xprinter\0cart\0" + FIRST in converted.state
    assert "printer on node n2 is not a replicated actor" in converted.notes[0]


def test_an_address_that_is_no_longer_valid_is_refused():
    data = command([[[], b"acart/a\nb", b"", FIRST + pack({}), [], "ok", b""]], "$replicas")
    with pytest.raises(ValueError, match="no call could reach the actor"):
        convert(old_data(data))
