"""The specification is consistent: generated files are up to date, and golden vectors match the tables."""

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tomllib
from collections import Counter
from pathlib import Path
from typing import Any

import jsonschema
import msgpack
import pytest

from conformance._protocol import PROTOCOL_VERSION, SHAPES
from spec import generate
from tests.support import DOCS, ROOT
from tests.wire.vectors import INVALID, VALID, Vector, id_of, plain, unpacked, wire_of

SPEC = ROOT / "spec"
PROTOCOL: dict[str, Any] = tomllib.loads((SPEC / "protocol.toml").read_text())
RULES = {rule["id"]: rule for rule in PROTOCOL["rules"]}
INVENTED = {"FORM-99", "VOTE-99"}
"""Nonexistent rule ids, which tests use to check that an unknown rule is refused."""


# Generated files.


@pytest.mark.extended
def test_no_generated_file_is_stale() -> None:
    """`spec/generate.py --check` passes, whatever the working directory is."""
    command = [sys.executable, str(SPEC / "generate.py"), "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd="/")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.extended
def test_a_stale_file_is_named_with_the_difference(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """`--check` exits with status 1 and writes nothing. Without it, the files are brought up to date."""
    spec = copy_of_spec(tmp_path)
    protocol = spec / "protocol.toml"
    protocol.write_text(protocol.read_text().replace("value = 16777216", "value = 4194304"))
    assert generate.main(["--check"], spec) == 1
    said = capsys.readouterr().err
    assert "casty/base/_protocol.py is stale" in said
    assert "-FRAME_BYTES_MAX: Final = 16777216\n+FRAME_BYTES_MAX: Final = 4194304" in said
    assert "FRAME_BYTES_MAX: Final = 16777216" in (tmp_path / "casty" / "base" / "_protocol.py").read_text()
    assert generate.main([], spec) == 0
    written = capsys.readouterr().out
    for name in (
        "casty/base/_protocol.py",
        "spec/vectors/kv.json",
        "tools/wire_dump/casty.lua",
        "casty/docs/internals/pitfalls.md",
        "conformance/RULES.md",
    ):
        assert f"wrote {name}" in written
    assert generate.main(["--check"], spec) == 0
    assert "FRAME_BYTES_MAX: Final = 4194304" in (tmp_path / "casty" / "base" / "_protocol.py").read_text()


def test_each_payload_has_a_section() -> None:
    """A reader who follows wire.md finds the fields of every payload."""
    sections = re.findall(r"<!-- generated: fields (\S+) -->", (SPEC / "wire.md").read_text())
    assert sorted(sections) == sorted(SHAPES)


def test_the_changes_name_each_rule_in_one_version() -> None:
    text = (SPEC / "changes.md").read_text()
    assert re.findall(r"^## Version (\d+)", text, re.MULTILINE) == [*map(str, range(PROTOCOL_VERSION, 0, -1))]
    tables = "".join(re.findall(r"^\|.*", text, re.MULTILINE))
    named = Counter(
        f"{family}-{number}"
        for family, first, last in re.findall(r"([A-Z]+)-(\d+)(?: to \1-(\d+))?", tables)
        for number in range(int(first), int(last or first) + 1)
    )
    assert [id for id in RULES if named[id] != 1] == []


def copy_of_spec(folder: Path) -> Path:
    """Copy the specification's sources and some generated files into `folder`, and return the copy
    of `spec`.
    """
    sources = ("protocol.toml", *(page.name for page in SPEC.glob("*.md")))
    for name in set(sources) - {"pitfalls.md"}:
        shutil.copy(SPEC / name, ensured(folder / "spec"))
    shutil.copy(SPEC.parent / "casty" / "base" / "_protocol.py", ensured(folder / "casty" / "base"))
    shutil.copy(SPEC.parent / "casty" / "cli" / "console.py", ensured(folder / "casty" / "cli"))
    for name in ("pitfalls.toml", "leader.md"):
        shutil.copy(DOCS / "internals" / name, ensured(folder / "casty" / "docs" / "internals"))
    shutil.copy(SPEC.parent / "tools" / "wire_dump" / "casty.lua", ensured(folder / "tools" / "wire_dump"))
    return folder / "spec"


def ensured(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    return folder


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('id = "VOTE-2"', 'id = "VOTE-1"', "rule id VOTE-1: 2 times; expected once"),
        ('id = "VOTE-2"', 'id = "Vote2"', "rule Vote2: expected an id like VOTE-3"),
        ("id = 17\n", "id = 10\n", "type PING: expected an id 1 … 255 not reserved"),
        ("id = 17\n", "id = 16\n", "type id 16: 2 times; expected once"),
        ('name = "PING"', 'name = "ERROR"', "type name ERROR: 2 times; expected once"),
        ('reply = "PING"', 'reply = "PONG"', "type PING: expected a reply that exists, not PONG"),
        (
            'name = "pong", type = "bool"',
            'name = "pong", type = "boolean"',
            "PING.pong: expected a type that exists",
        ),
        (
            'type = "list<entry>"',
            'type = "list<entries>"',
            "entries: expected a type that exists, not list<entries>",
        ),
        ('frame_name = "empty"', 'frame_name = "none"', "type ASK_RES: expected frame_name one of actor, node"),
        ('page = "messaging"', 'page = "message"', "rule MSG-1: expected page one of wire, messaging"),
        ('level = "SHOULD"', 'level = "MAY"', "rule PAYLOAD-7: expected level one of MUST, SHOULD"),
        (
            'connection = "keep"',
            'connection = "stay"',
            "error UNKNOWN_FRAME_TYPE: expected connection close or keep",
        ),
        (
            'happened = "yes"',
            'happened = "sure"',
            "ask error BAD_REPLY: expected happened one of no, maybe, yes",
        ),
        ("code = 14\n", "code = 13\n", "extension code 13: 2 times; expected once"),
        ("value = 1024\n", "value = 0\n", "limit peers_max: expected a positive value"),
        (
            "is BAD_NAME and",
            "is BAD_NAMES and",
            "rule FRAME-3: expected only names of codes and types, not BAD_NAMES",
        ),
        (
            "FORM-12 says what a FRESH server reads.",
            "FORM-99 says what a FRESH server reads.",
            "rule FORM-7: expected no rule FORM-99",
        ),
        (
            'forms = ["hello", "peers"]',
            'forms = ["hello"]',
            "type PEER_LIST: forms = ['hello'] does not match the forms below it",
        ),
        ('name = "found", type', 'nam = "found", type', ".nam: Unexpected keyword argument"),
        ('id = "VOTE-2"\nlevel = "MUST"', 'id = "VOTE-2"', "rules[VOTE-2].level: Field required"),
        ("value = 1024\n", "value = true\n", "limits[peers_max].value: Input should be a valid integer"),
        ("clauses 1 to 3 do", "FORM-99 does", "rule HELLO-11: expected no rule FORM-99"),
        ("reserved_types", "reserved_tipes", "protocol.toml: the key 'reserved_types' is missing"),
    ],
)
def test_a_source_that_contradicts_itself_is_refused(old: str, new: str, problem: str, tmp_path: Path) -> None:
    """The generator rejects duplicate ids, and names that refer to nothing."""
    spec = copy_of_spec(tmp_path)
    protocol = spec / "protocol.toml"
    text = protocol.read_text()
    assert old in text
    protocol.write_text(text.replace(old, new, 1))
    with pytest.raises(ValueError, match=re.escape(problem)):
        list(generate.from_specification(spec))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("<!-- generated: nothing -->\n<!-- end -->", "unknown name 'nothing'"),
        (
            "<!-- generated: fields NOTHING -->\n<!-- end -->",
            "unknown name 'fields NOTHING'",
        ),
        ("<!-- generated: rules nowhere -->\n<!-- end -->", "unknown name 'rules nowhere'"),
        ("<!-- generated: rules leader VOTE-3 -->\n<!-- end -->", "unknown name 'rules leader VOTE-3'"),
        ("<!-- generated: types -->\n", "needs its <!-- end -->"),
        ("<!-- end -->", "needs its <!-- end -->"),
    ],
)
def test_a_wrong_marker_is_refused(text: str, problem: str, tmp_path: Path) -> None:
    """A page's markers must name tables that the generator can produce."""
    spec = copy_of_spec(tmp_path)
    (spec / "page.md").write_text(text)
    with pytest.raises(ValueError, match=problem):
        list(generate.from_specification(spec))


def test_a_row_of_pitfalls_names_only_what_exists(tmp_path: Path) -> None:
    """The table must not cite a missing test or rule."""
    spec = copy_of_spec(tmp_path)
    source = tmp_path / "casty" / "docs" / "internals" / "pitfalls.toml"
    text = source.read_text().replace('"VOTE-4"', '"VOTE-99"', 1)
    source.write_text(text.replace("::test_a_vote_survives_a_crash", "::test_nothing", 1))
    with pytest.raises(
        ValueError, match=r"row 1: no rule VOTE-99\n.*row 1: no test tests/raft/.*::test_nothing"
    ):
        list(generate.from_specification(spec))


def test_every_rule_has_an_anchor_on_its_page() -> None:
    """A link such as spec/raft.md#vote-3 leads to the heading of VOTE-3."""
    for rule in RULES.values():
        folder = DOCS / "internals" if rule["page"] == "leader" else SPEC
        page = folder / f"{rule['page']}.md"
        assert page.read_text().count(f"\n### {rule['id']}\n") == 1, rule["id"]


# Schemas.


@pytest.mark.extended
def test_every_rule_that_a_file_cites_exists() -> None:
    pages = (DOCS / "reference" / "guarantees.md").read_text() + (DOCS / "internals" / "storage.md").read_text()
    known: set[str] = {*RULES, *re.findall(r"^(?:\*\*|### )([A-Z]+-\d+)", pages, re.MULTILINE)}
    families = "|".join({id.partition("-")[0] for id in known})
    citation = re.compile(rf"(?<![\w-])(?:{families})-\d+(?![\w-])")  # Skip the ids of vectors.
    root = SPEC.parent
    folders = ("casty", "conformance", "spec", "tests", "tools")
    unknown = {
        (path.relative_to(root).as_posix(), id)
        for path in (*root.glob("*.md"), *(path for name in folders for path in (root / name).rglob("*")))
        if path.is_file() and not {"__pycache__", "node_modules"} & {*path.parts}
        for id in citation.findall(path.read_text(encoding="latin-1"))
        if id not in known
    }
    assert {id for _, id in unknown} >= INVENTED, "the search does not find what this file cites"
    assert {(name, id) for name, id in unknown if not (name.startswith("tests/") and id in INVENTED)} == set()


def test_a_rule_without_a_case_names_a_test_that_cites_it() -> None:
    reasons = tomllib.loads((ROOT / "conformance" / "untestable.toml").read_text())
    for id, reason in reasons.items():
        [path] = re.findall(r"tests/\S+\.py", reason)
        assert re.search(rf"{id}\b", (ROOT / path).read_text()), f"{path} does not cite {id}"


def test_the_cddl_defines_each_name_once() -> None:
    """Every name is defined once, and every name that is used is defined."""
    text = re.sub(r";.*", "", (SPEC / "schemas" / "casty.cddl").read_text())
    defined = re.findall(r"^([a-z][a-z0-9-]*) =", text, re.MULTILINE)
    assert [name for name, times in Counter(defined).items() if times > 1] == []
    without_strings = re.sub(r'"[^"]*"', "", text)
    members = set(re.findall(r"([a-z][a-z0-9-]*):", without_strings))
    used = set(re.findall(r"[a-z][a-z0-9-]*", re.sub(r"\.size|[a-z][a-z0-9-]*:", "", without_strings)))
    assert used - set(defined) - members == {"any", "bool", "bstr", "tstr"}
    assert all(text.count(one) == text.count(other) for one, other in ("{}", "[]", "()"))
    assert {type["name"].lower().replace("_", "-") for type in PROTOCOL["types"] if "forms" not in type} <= set(
        defined
    )


@pytest.mark.parametrize(
    "path", sorted((SPEC / "vectors").glob("*/*.json")), ids=lambda path: f"{path.parent.name}-{path.stem}"
)
def test_the_vector_files_match_their_schema(path: Path) -> None:
    """Test suites in other languages can rely on the JSON schema of the vector files."""
    schema = json.loads((SPEC / "schemas" / "vectors.json").read_text())
    jsonschema.validate(json.loads(path.read_text()), schema)


# Vectors.


def test_ids_are_used_once_and_rules_exist() -> None:
    """Vector ids must be unique, because lists such as the expected failures refer to them."""
    vectors = VALID + INVALID
    assert [id for id, times in Counter(map(id_of, vectors)).items() if times > 1] == []
    assert {rule for vector in vectors for rule in vector["rules"]} <= RULES.keys()
    for vector in vectors:
        assert "".join(vector.get("chunks", [vector["wire"]])) == vector["wire"], vector["id"]


def test_the_vectors_of_kv_are_consistent() -> None:
    """[KV-4] to [KV-6] Each command's bytes match its JSON, and each digest is the hash of its snapshot."""
    vectors = json.loads((SPEC / "vectors" / "kv.json").read_text())["vectors"]
    assert [id for id, times in Counter(map(id_of, vectors)).items() if times > 1] == []
    assert any(vector["commands"] for vector in vectors)
    for vector in vectors:
        assert set(vector["rules"]) <= RULES.keys()
        assert hashlib.sha256(bytes.fromhex(vector["snapshot"])).hexdigest() == vector["sha256"]
        for step in vector["commands"]:
            assert repr(unpacked(bytes.fromhex(step["data"]))) == repr(plain(step["command"])), vector["id"]
            assert step.keys() - {"command", "data"} in ({"value"}, {"error"})


def test_every_wire_rule_has_a_vector() -> None:
    """[FRAME-*] [PAYLOAD-*] [VALUE-*] Each of these rules is illustrated by at least one vector."""
    shown = {rule for vector in VALID + INVALID for rule in vector["rules"]}
    wanted = {id for id in RULES if id.startswith(("FRAME-", "PAYLOAD-", "VALUE-"))}
    assert "FRAME-1" in wanted
    assert wanted - shown == set()


def test_every_type_and_extension_and_error_has_a_vector() -> None:
    """Every frame type, extension code and ask error in the tables appears in a valid vector."""
    assert {type["id"] for type in PROTOCOL["types"]} == {vector["frame"]["type"] for vector in VALID}
    text = json.dumps([vector["frame"] for vector in VALID])
    stored = (SPEC / "vectors" / "replicas.json").read_text()
    codes = {int(code) for code in re.findall(r'"\$ext": \{"code": (\d+)', text + stored)}
    assert {extension["code"] for extension in PROTOCOL["extensions"]} <= codes
    assert all(f'"{error["code"]}"' in text for error in PROTOCOL["ask_errors"])


@pytest.mark.parametrize(
    "vectors", [VALID, [v for v in INVALID if v["stage"] == "semantic"]], ids=["valid", "semantic"]
)
def test_vectors_with_valid_fields_match_the_tables(vectors: list[Vector]) -> None:
    """An independent reading of the tables accepts the fields of valid and semantically invalid vectors."""
    assert vectors
    for vector in vectors:
        if vector["wire"].startswith("09") or vector["id"] == "BAD-FIRST-VERSION-ALONE":
            continue  # The legacy type takes any payload, and other versions' hellos have unknown fields.
        assert mismatches(vector) == [], vector["id"]


def test_vectors_with_invalid_fields_do_not_match_the_tables() -> None:
    """A vector of the `schema` stage must really violate the tables, or it would test something else."""
    vectors = [each for each in INVALID if each["stage"] == "schema" and each["error"] == ["BAD_PAYLOAD"]]
    assert vectors
    for vector in vectors:
        assert mismatches(vector) != [], vector["id"]


def mismatches(vector: Vector) -> list[str]:
    """Return the ways in which a vector's payload violates the field table of its frame type."""
    wire = wire_of(vector)
    payload_start = 7 + int.from_bytes(wire[1:3])
    payload = msgpack.unpackb(
        wire[payload_start:],
        strict_map_key=False,
        object_pairs_hook=hashable_map,
        ext_hook=lambda code, body: (code, body),
    )
    [type] = [type for type in PROTOCOL["types"] if type["id"] == wire[0]]
    if "payload" in type:
        return []
    if "form" not in type:
        return map_mismatches(type["fields"], payload)
    form = vector.get("form", "peers")
    return map_mismatches(next(shape["fields"] for shape in type["form"] if shape["name"] == form), payload)


def hashable_map(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {repr(key) if isinstance(key, dict | list) else key: value for key, value in pairs}


def map_mismatches(fields: list[dict[str, Any]], value: Any) -> list[str]:
    if not isinstance(value, dict):
        return ["no map"]
    missing = [field["name"] for field in fields if not field.get("optional") and field["name"] not in value]
    keys = [f"key {key!r}" for key in value if not isinstance(key, str)]
    present = [field for field in fields if field["name"] in value]
    return missing + keys + [field["name"] for field in present if not fits(field, value[field["name"]])]


def fits(field: dict[str, Any], value: Any) -> bool:
    """Return whether `value` has the type that `protocol.toml` declares for `field`."""
    kind = field["type"]
    structs = {struct["name"]: struct for struct in PROTOCOL["structs"]}
    if kind.startswith("list<"):
        return isinstance(value, list) and all(fits({"type": kind[5:-1]}, item) for item in value)
    if kind in structs:
        members = structs[kind]["fields"]
        if structs[kind]["form"] == "map":
            return not map_mismatches(members, value)
        return (
            isinstance(value, list)
            and len(value) == len(members)
            and all(fits(member, item) for member, item in zip(members, value, strict=True))
        )
    is_int = isinstance(value, int) and not isinstance(value, bool)
    return {
        "u63": is_int and 0 <= value < 2**63,
        "u64": is_int and 0 <= value < 2**64,
        "bool": isinstance(value, bool),
        "str": isinstance(value, str) and value in field.get("enum", [value]),
        "bin": isinstance(value, bytes),
        "bin16": isinstance(value, bytes) and len(value) == 16,
        "value": True,
    }[kind]
