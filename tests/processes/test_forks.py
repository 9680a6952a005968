"""A node's forked children outlive it without holding any of its sockets or locks."""

import asyncio
import contextlib
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from casty.raft.types import NodeId
from casty.storage.files import FileStorage
from tests.cluster.harness import BOUND, until
from tests.processes.forker import FORK_METHODS
from tests.processes.nodes import kv, node
from tests.support.peers import Peer

pytestmark = [
    pytest.mark.processes,
    pytest.mark.timeout(120),
    pytest.mark.platforms("linux", "darwin", reason="needs fork"),
]


def is_running(process: int) -> bool:
    """Return whether a process id belongs to a live process rather than a zombie."""
    try:
        return psutil.Process(process).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def wait_closed(peer: Peer) -> None:
    """Wait until the other side closes the connection."""
    async with asyncio.timeout(BOUND):
        with contextlib.suppress(ConnectionResetError):
            while await peer.reader.read(1 << 16):
                pass


def is_free(address: str, directory: str) -> bool:
    """Return whether a new node could bind the address and lock the data directory."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_server((host, int(port))).close()
        FileStorage.open(Path(directory), NodeId("n1")).close()
    except OSError:
        return False
    return True


@pytest.mark.extended
@pytest.mark.parametrize("method", FORK_METHODS)
async def test_a_forked_child_holds_nothing_of_a_killed_node(method: str, tmp_path: Path) -> None:
    """[ACTOR-39], STORE-16, PERSIST-5: Forking does not disturb a node.

    When the node is then killed, its directory and port become free and its connections close.
    """
    directory = str(tmp_path / "n1")
    async with node(tmp_path, method, "0", directory, module="tests.processes.forker") as killed:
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
        await until(lambda: not is_running(killed.pid))  # `wait` would block on the inherited pipes
        assert is_running(int(child))
        await wait_closed(peer)
        await wait_closed(late)
        await until(lambda: is_free(killed.listen, directory))  # the child may not have run yet
        assert is_running(int(child))
        peer.close()
        late.close()


REUSED_DESCRIPTOR = """
import os
from casty.base import descriptors

reading, writing = os.pipe()
dummy = os.open(os.devnull, os.O_RDONLY)
for claimed in (reading, dummy):
    descriptors.claim(claimed)
os.close(dummy)
fresh, its_end = os.pipe()
assert fresh == dummy, "the descriptor number should be reused"
child = os.fork()
if child == 0:
    try:
        assert os.read(fresh, 9) == b"still a pipe"[:9]
        assert os.read(reading, 9) == b"", "a claimed descriptor should be inert in the child"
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
assert descriptors.is_claimed(reading)  # Like `os.stat`, it accepts a descriptor.
descriptors.release(reading)
assert not descriptors.is_claimed(reading)
print("done")
"""


def test_forked_child_keeps_a_reused_file_descriptor_open() -> None:
    """[ACTOR-39] A forked child closes the node's files, but not another file that has reused one of their
    descriptor numbers.
    """
    result = subprocess.run(
        [sys.executable, "-c", REUSED_DESCRIPTOR], capture_output=True, text=True, check=False
    )
    assert (result.stdout, result.stderr) == ("done\n", "")


FORK_DURING_OPEN = """
import os, sys, threading
from casty.base import descriptors

def opens():
    with descriptors.opening:
        opened.set()
        forks.wait(0.2)  # times out, because the fork waits for this block
        descriptors.claim(os.open(sys.argv[1], os.O_RDONLY))

opened, forks = threading.Event(), threading.Event()
thread = threading.Thread(target=opens)
thread.start()
opened.wait()
child = os.fork()
if child == 0:
    # The file is a directory, which psutil would not list.
    paths = [f"/proc/self/fd/{fd}" for fd in os.listdir("/proc/self/fd")]
    os._exit(any(os.path.exists(path) and os.path.samefile(path, sys.argv[1]) for path in paths))
forks.set()
thread.join()
print(os.waitpid(child, 0)[1])
"""


@pytest.mark.needs("proc")
def test_forked_child_does_not_inherit_a_file_being_opened(tmp_path: Path) -> None:
    """STORE-16: A child does not inherit a file that another thread was opening at the time of the fork."""
    command = [sys.executable, "-W", "ignore", "-c", FORK_DURING_OPEN, str(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == ("0\n", "")
