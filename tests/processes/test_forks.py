"""Forked children of a node: they survive its death, and hold none of its sockets and locks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from casty.raft.types import NodeId
from casty.storage.files import FileStorage
from tests.cluster.harness import BOUND, until
from tests.processes.forker import WAYS
from tests.processes.nodes import kv, node
from tests.support.peers import Peer

pytestmark = [pytest.mark.processes, pytest.mark.timeout(120)]


def is_running(process: int) -> bool:
    """Whether it lives, and has not ended unseen."""
    system = Path("/proc")
    try:
        os.kill(process, 0)
        if not system.exists():
            return True
        return (system / f"{process}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (ProcessLookupError, FileNotFoundError):
        return False


async def ends(peer: Peer) -> None:
    """Waits until the other side has ended the connection."""
    async with asyncio.timeout(BOUND):
        with contextlib.suppress(ConnectionResetError):
            while await peer.reader.read(1 << 16):
                pass


def is_free(address: str, directory: str) -> bool:
    """Whether another node could have both."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_server((host, int(port))).close()
        FileStorage.open(Path(directory), NodeId("n1")).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("way", WAYS)
async def test_a_forked_child_holds_nothing_of_a_killed_node(way: str, tmp_path: Path) -> None:
    """[ACTOR-39], STORE-16, PERSIST-5: directory and port are free, and peers see the end. Before that, the
    fork does not disturb the node."""
    place = str(tmp_path / "n1")
    async with node(tmp_path, way, "0", place, module="tests.processes.forker") as killed:
        await killed.ready()
        peer = await killed.connect()
        await peer.greet()
        assert (await kv(peer, 1, op="put", key="a", value=1))["ok"]
        killed.write_line("fork")
        word, child = (await killed.read_line()).split()
        assert word == "CHILD"
        assert (await kv(peer, 2, op="put", key="a", value=2))["ok"]
        late = await killed.connect("late")
        await late.greet()
        killed.signal(signal.SIGKILL)
        await until(lambda: not is_running(killed.pid))  # the child has its pipes, so asyncio waits on
        assert is_running(int(child))
        await ends(peer)
        await ends(late)
        await until(lambda: is_free(killed.listen, place))  # the child may have run only now
        assert is_running(int(child))
        peer.close()
        late.close()


REUSED = """
import os
from casty.base import descriptors

reading, writing = os.pipe()
dummy = os.open(os.devnull, os.O_RDONLY)
for claimed in (reading, dummy):
    descriptors.claim(claimed)
os.close(dummy)
fresh, its_end = os.pipe()
assert fresh == dummy, "the number is given out again"
child = os.fork()
if child == 0:
    try:
        assert os.read(fresh, 9) == b"still a pipe"[:9]
        assert os.read(reading, 9) == b"", "what is claimed is nothing here"
        assert not os.get_inheritable(reading)
        with descriptors.opening:
            descriptors.claim(os.open("/", os.O_RDONLY))
        grandchild = os.fork()
        if grandchild == 0:
            os._exit(0)
        assert os.waitpid(grandchild, 0)[1] == 0
        os._exit(0)
    except BaseException as error:
        print(repr(error))
        os._exit(1)
os.write(its_end, b"still a pipe")
os.write(writing, b"the parent has its own")
assert os.waitpid(child, 0)[1] == 0
assert os.read(reading, 99) == b"the parent has its own"
assert descriptors.is_claimed(f"/proc/self/fd/{reading}")
descriptors.release(reading)
assert not descriptors.is_claimed(f"/proc/self/fd/{reading}")
print("done")
"""


def test_a_child_closes_only_files_of_the_node() -> None:
    """[ACTOR-39] A descriptor number that was closed and used again for another file stays open."""
    said = subprocess.run([sys.executable, "-c", REUSED], capture_output=True, text=True, check=False)
    assert (said.stdout, said.stderr) == ("done\n", "")


DURING = """
import os, sys, threading
from casty.base import descriptors

def opens():
    with descriptors.opening:
        opened.set()
        forks.wait(0.2)  # it does not, for the fork waits for this
        descriptors.claim(os.open(sys.argv[1], os.O_RDONLY))

opened, forks = threading.Event(), threading.Event()
thread = threading.Thread(target=opens)
thread.start()
opened.wait()
child = os.fork()
if child == 0:
    paths = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    os._exit(any(os.path.exists(path) and os.path.samefile(path, sys.argv[1]) for path in paths))
forks.set()
thread.join()
print(os.waitpid(child, 0)[1])
"""


@pytest.mark.needs("proc")
def test_no_fork_comes_between_opening_and_claiming(tmp_path: Path) -> None:
    """STORE-16: a file that another thread opens during the fork is not in the child either."""
    command = [sys.executable, "-W", "ignore", "-c", DURING, str(tmp_path)]
    said = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (said.stdout, said.stderr) == ("0\n", "")
