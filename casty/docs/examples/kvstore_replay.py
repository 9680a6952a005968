"""A replay test: the current code must rebuild the state that the released code built from the same log.

Run the test with `pytest kvstore_replay.py`. To record the log, run this file as a script at a release.

Add `"ttl": ttl` to the pattern for `put` in `kvstore.py`, and the test fails.
"""

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

import casty
from kvstore import Store, write

RECORDING = Path(__file__).with_name("kvstore_log.zip")


def describe(store: Store) -> str:
    return json.dumps(store.values, indent=2)


async def record(folder: Path) -> None:
    store = Store()
    async with casty.embedded(folder / "log", store.attach) as system:
        await write(system, action="put", key="size", value="small")
        await system.create_snapshot()
        # Only the commands after the snapshot are replayed, so every kind of command must appear below.
        await write(system, action="put", key="color", value="red")
        await write(system, action="cas", key="color", expected="red", value="green")
        await write(system, action="cas", key="color", expected="red", value="blue")
    (folder / "state.json").write_text(describe(store), encoding="utf-8")


async def replay(folder: Path) -> str:
    store = Store()
    async with casty.embedded(folder / "log", store.attach):
        return describe(store)


def test_the_released_log_gives_the_same_state(tmp_path: Path) -> None:
    shutil.unpack_archive(RECORDING, tmp_path)
    assert asyncio.run(replay(tmp_path)) == (tmp_path / "state.json").read_text(encoding="utf-8")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(record(Path(temporary)))
        shutil.make_archive(str(RECORDING.with_suffix("")), "zip", temporary)
