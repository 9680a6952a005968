"""Diagrams show leaders, commits, crashes and lost messages."""

import re
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from conformance.trace.labels import caption
from conformance.trace.picture import page, svg
from conformance.trace.record import Closed, Marked, Opened, Raw, Record, Sent
from conformance.trace.store import read_trace
from conformance.trace.timeline import build_timeline
from conformance.trace.timeline_rows import Arrow, Band, NodeEvent, Note
from conformance.wire.describe import summary
from conformance.wire.frame import Frame
from conformance.wire.message import decode, encode, message
from conformance.wire.value import Dataclass
from tests.support import DOCS
from tests.tools.wire_dump.packets import frame_events
from tests.tools.wire_dump.samples import DATA, golden
from wire_dump.cli import main

TRACE = DATA / "trace.jsonl"


def node_events(records: list[Record]) -> list[tuple[str, str]]:
    return [(row.node, row.text) for row in build_timeline(records).rows if isinstance(row, NodeEvent)]


def test_the_timeline_of_a_failover_names_leaders_deaths_and_commits() -> None:
    """The timeline lists elections, the leader's crash and commits in the order in which they happened."""
    records = list(read_trace(TRACE))
    result = node_events(records)
    first, second = [node for node, text in result if text.startswith("leader of term")]
    changes = [text for _, text in result if text.startswith(("leader", "killed"))]
    assert changes == ["leader of term 1", "killed", "leader of term 2"]
    assert (first, "killed") in result and first != second
    chips = [chip for row in build_timeline(records).rows for chip in row.badges.values()]
    assert [chip for chip in chips if chip.startswith("commit")] == [f"commit {n}" for n in (1, 2, 2, 3, 4)]
    assert build_timeline(records).nodes == ["n1", "n2", "n3", "client"]


def test_heartbeats_and_gossip_are_grouped_by_default() -> None:
    """Collapsing heartbeats and peer lists reduces a trace of about 250 frames to fewer than 90 rows."""
    records = list(read_trace(TRACE))
    few = build_timeline(records)
    all_of_them = build_timeline(records, everything=True)
    assert len(few.rows) < 90 < 240 < len(all_of_them.rows)
    assert any("heartbeats and" in row.text for row in few.rows if isinstance(row, Band))
    assert not any(isinstance(row, Band) for row in all_of_them.rows)


def test_a_part_of_a_timeline_begins_with_the_earlier_roles() -> None:
    """A timeline that starts in the middle of a trace knows which nodes were already down or following."""
    records = list(read_trace(TRACE))
    killed = next(record.time for record in records if isinstance(record, Marked) and record.event == "kill")
    part = build_timeline(records, since=killed + 0.01, until=killed + 0.5)
    assert "down" in part.roles.values() and "follower" in part.roles.values()
    assert part.rows and all(killed < row.time <= killed + 0.5 for row in part.rows)


def test_frames_that_are_not_drawn_still_change_the_roles(tmp_path: Path) -> None:
    """A diagram filtered to votes still shows who won each election, and `-c` counts from `--since`."""

    def drawn(*options: str) -> str:
        assert main(["graph", str(TRACE), "-o", str(tmp_path / "part.svg"), *options]) == 0
        return (tmp_path / "part.svg").read_text(encoding="utf-8")

    votes = drawn("-f", "type in (RV, VR)")
    assert "leader of term 1" in votes and "leader of term 2" in votes and "killed" in votes
    assert "vote granted" in votes and "heartbeat" not in votes and "AppendEntries" not in votes
    killed = next(each.time for each in read_trace(TRACE) if isinstance(each, Marked) and each.event == "kill")
    later = drawn("--since", str(killed), "-c", "1", "-f", "type==VR")
    assert later.count("vote granted") == 1 and "leader of term 1" not in later


def test_rows_are_bounded_and_omissions_are_reported() -> None:
    """A long trace is cut off at `rows_max` rows, and the timeline counts what it omitted."""
    timeline = build_timeline(read_trace(TRACE), rows_max=10)
    assert len(timeline.rows) == 10 and timeline.left_out > 20


def frame(kind: str, name: str, /, **fields: object) -> Frame:
    return encode(message(kind, name, **fields))


def hostile_trace() -> list[Record]:
    """Return a trace with injected faults, invalid frames, unreadable bytes and hostile text."""
    vote = {"term": 1, "seq": 1, "last_log_index": 0, "last_log_term": 0, "formation": False, "members": []}
    beat = {"term": 2, "seq": 1, "prev_log_index": 0, "prev_log_term": 0, "entries": [], "leader_commit": 0}
    refused = {"term": 3, "request_term": 2, "seq": 1, "success": False, "match_index": 0, "conflict_index": 4}
    nasty = "<script>alert('&')</script>\x1b[2J"
    return [
        Marked(0.0, None, "fault", "partition n1 | n2"),
        Opened(0.0, 1, "n1", "n2", None),
        Sent(0.1, 1, "n1", "n2", frame("VOTE_REQUEST", "n1", **vote), "dropped"),
        Sent(0.2, 1, "n1", "n2", frame("APPEND_ENTRIES_REQ", "n1", **beat), "delayed", "0.1 s"),
        Sent(0.3, 1, "n2", "n1", frame("APPEND_ENTRIES_RES", "n2", **refused), "held"),
        Sent(0.4, 1, "n1", None, frame("ACTOR_MSG", nasty, message=Dataclass(nasty, {nasty: nasty}))),
        Sent(0.5, 1, "n1", "n1", frame("PING", "", id=1, pong=False), "duplicated"),
        Raw(0.6, 1, "n1", "n2", b"\xff\xfe", nasty),
        Marked(0.7, "n1", "pause", ""),
        Marked(0.8, "n1", "resume", ""),
        Marked(0.9, "n1", "note", nasty),
        Marked(0.95, "", "kill", ""),
        Marked(1.0, None, "heal", ""),
        Sent(1.1, 1, "n1", "n2", Frame(200, b"", b"")),
        Closed(1.2, 1, "n1", "fin"),
    ]


def test_any_trace_gives_a_well_formed_and_harmless_picture() -> None:
    """The SVG is always well-formed XML, and markup or escape sequences from the trace are neutralized."""
    for records in (list(read_trace(TRACE)), hostile_trace(), []):
        for everything in (False, True):
            drawn = svg(build_timeline(records, everything=everything), "A <title> & more")
            root = ElementTree.fromstring(drawn)
            assert root.tag.endswith("svg")
            assert "<script" not in drawn and "\x1b" not in drawn
    text = page(build_timeline(hostile_trace()), title="</title><script>")
    assert "<script" not in text
    assert not re.search(r'(?:src|href)\s*=\s*"|url\(|@import', text)


def test_long_labels_are_wrapped_and_the_offending_message_lists_its_fields() -> None:
    """Seven nodes make the lanes narrow, but no label loses its end."""
    records: list[Record] = [Marked(0.0, f"n{number}", "start", "") for number in range(1, 8)]
    joint, learners = frame_events(golden("APPEND-JOINT") + golden("APPEND-LEARNERS"))
    wanted = "wanted " + "a long explanation " * 20 + "and commit=2"
    offending = Sent(0.2, 1, "n1", "n2", learners.frame)
    records += [Sent(0.1, 1, "n1", "n2", joint.frame), offending, Marked(0.2, None, "FAIL", wanted)]
    root = ElementTree.fromstring(svg(build_timeline(records, offending=offending)))
    drawn = "".join(text.text or "" for text in root.iterfind(".//{*}text")).replace(" ", "")
    for label in (caption(decode(joint.frame))[0], summary(decode(learners.frame)), wanted):
        assert label.replace(" ", "") in drawn


def test_picture_shows_the_same_time_before_and_after_a_trace_is_stored() -> None:
    """A trace file rounds each time to microseconds, which must not change the millisecond that is shown."""
    in_memory = build_timeline([Marked(0.0964998, None, "partition", "n1 | n2")])
    stored = build_timeline([Marked(0.0965, None, "partition", "n1 | n2")])
    assert svg(in_memory, time_origin=0.0) == svg(stored, time_origin=0.0)


def test_faults_are_drawn_by_their_effects() -> None:
    """A dropped frame is drawn with a cross, a partition as a rule, and a paused node in its own style."""
    timeline = build_timeline(hostile_trace())
    fates = [row.fate for row in timeline.rows if isinstance(row, Arrow)]
    assert {"dropped", "delayed", "held", "duplicated"} <= set(fates)
    assert [row.tone for row in timeline.rows if isinstance(row, Note)] == ["fault", "note"]
    drawn = svg(timeline)
    assert drawn.count('class="cross"') == 1
    assert 'class="rule fault"' in drawn and 'class="paused"' in drawn


def test_captures_without_marks_show_who_fell_silent() -> None:
    """A node that closes all its connections is shown as down until it sends another frame."""
    beat = {"term": 2, "seq": 1, "prev_log_index": 0, "prev_log_term": 0, "entries": [], "leader_commit": 0}
    sent = Sent(0.1, 1, "n1", "n2", frame("APPEND_ENTRIES_REQ", "n1", **beat))
    records: list[Record] = [Opened(0.0, 1, "n1", "n2", None), sent, Closed(0.2, 1, "n1", "reset")]
    assert node_events(records) == [("n1", "leader of term 2"), ("n1", "closed all its connections")]
    live = Marked(0.0, None, "live", "earlier frames were not seen")
    assert node_events([live, *records])[-1] == ("n1", "closed all its connections")
    peers = Sent(0.4, 2, "n1", "n2", frame("PEER_LIST.peers", "n1", peers=[]))
    timeline = build_timeline(
        [*records, Opened(0.3, 2, "n1", "n2", None), peers, replace(sent, time=0.5, connection=2)]
    )
    roles = [row.roles["n1"] for row in timeline.rows if "n1" in row.roles]
    assert roles == ["leader", "down", "absent", "leader"]


def test_the_command_writes_both_forms(tmp_path: Path) -> None:
    """`graph` picks SVG or HTML by the file's extension, and both support a dark color scheme."""
    for name in ("a.svg", "a.html"):
        assert main(["graph", str(TRACE), "-o", str(tmp_path / name), "--title", "T"]) == 0
        assert "prefers-color-scheme:dark" in (tmp_path / name).read_text(encoding="utf-8")
    assert "position:sticky" in (tmp_path / "a.html").read_text(encoding="utf-8")


def test_the_readme_s_picture_is_one_of_ours() -> None:
    """The README's diagram shows two elections and a crash in 25 to 45 messages."""
    drawn = (DOCS / "figures" / "failover.svg").read_text(encoding="utf-8")
    ElementTree.fromstring(drawn)
    assert drawn.count("leader of term") == 2 and "killed" in drawn
    assert 25 <= drawn.count('class="msg"') <= 45


def test_changes_of_the_members_and_transfers_are_labelled() -> None:
    """[MEMBERS-8, TRANSFER-1] Captions list the members, with a storage id where one node id has two."""
    sent = b"".join(map(golden, ("APPEND-JOINT", "APPEND-LEARNERS", "TIMEOUT-NOW")))
    assert [caption(decode(event.frame))[0] for event in frame_events(sent)] == [
        "AppendEntries entries 101–102 (voters n1,n2,n3/09090909; outgoing n1,n2,n3/03030303)",
        "AppendEntries entry 101 (voters n1,n2,n3; learners n4,n5)",
        "TimeoutNow term 5: campaign",
    ]
