"""Deploys the application `chat` on four hosts, each a network namespace, and checks what its programs do.

This must run as process 1 of new user and PID namespaces, so it needs no root, and no program outlives it. The
arguments are the command that starts a program, with `{}` in place of `server` or `client`.
"""

import os
import signal
import socket
import subprocess
import sys

from conformance.store.network import Network, address_of

SEED = f"{address_of(1)}:8001"
UNKNOWN_HOST = 4
DEADLINE_SECONDS = 120

type Program = subprocess.Popen[str]


def expect(program: Program, expected: str) -> None:
    """Read a program's output up to a line that contains `expected`."""
    assert program.stdout is not None
    for line in program.stdout:
        print(program.args, line, end="", flush=True)
        if expected in line:
            return
    raise AssertionError(f"{program.args!r} exited with status {program.wait()} before printing {expected!r}")


def main(command: list[str]) -> None:
    network = Network(UNKNOWN_HOST)

    def start(host: int, name: str, *arguments: str) -> Program:
        words = [word.replace("{}", name) for word in command]
        # The program inherits this host name, from which its node derives the default node id.
        os.unshare(os.CLONE_NEWUTS)
        socket.sethostname(f"host{host}")
        with network.inside(host):
            return subprocess.Popen(
                [*words, *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )

    def start_server(host: int) -> Program:
        seeds = [] if host == 1 else [SEED]
        return start(host, "server", str(host), *seeds)

    def run_client(key: str) -> None:
        client = start(2, "client", key, SEED)
        print(client.communicate()[0], end="", flush=True)
        assert client.returncode == 0

    # The only seed starts last.
    servers = {host: start_server(host) for host in (2, 3)}
    for server in servers.values():
        expect(server, "Listening")
    servers[1] = start_server(1)

    # The client is a node like the others, so it could become a voter if it arrived before the cluster formed.
    expect(servers[2], "Ready")

    stranger = start(UNKNOWN_HOST, "client", "stranger", SEED)
    for program in (stranger, servers[1]):
        expect(program, "give its nodes insecure=True (CASTY_INSECURE=1)")
    stranger.kill()

    run_client("x")
    for server in servers.values():
        expect(server, "State: {'x': 42}")

    # Each server stops as soon as the previous one has its state back, which may be before that one can vote.
    for host in (1, 2, 3):
        servers[host].terminate()
        assert servers[host].wait() == 0
        servers[host] = start_server(host)
        expect(servers[host], "State: {'x': 42}")

    run_client("y")
    for server in servers.values():
        expect(server, "State: {'x': 42, 'y': 42}")

    for server in servers.values():
        server.terminate()
    expect(servers[1], "Room 'General' closed with 2 users")
    assert [server.wait() for server in servers.values()] == [0, 0, 0]


def time_out(number: int, frame: object) -> None:
    """Handle SIGALRM by raising an error, whose traceback shows which step is stuck."""
    raise TimeoutError(f"the deployment did not finish within {DEADLINE_SECONDS} s")


if __name__ == "__main__":
    signal.signal(signal.SIGALRM, time_out)
    signal.alarm(DEADLINE_SECONDS)
    main(sys.argv[1:])
