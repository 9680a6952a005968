"""`Cluster` runs members, a host and clients on two versions of Casty, and checks them."""

import asyncio
import gzip
import itertools
import math
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import astuple
from pathlib import Path
from typing import Any, Final

from casty.archive.decisions import LOG_BYTES_MIN
from stress.nodes import CheckError, Nodes
from stress.transfers.accounts import Statement
from stress.upgrade import access, forwarding, messages, process
from stress.upgrade.cards import CARDS
from stress.upgrade.ledger import Ledger, Reply
from stress.upgrade.processes import Processes

MEMBERS: Final = ("n1", "n2", "n3")
HOST: Final = "host"
NODES: Final = (*MEMBERS, HOST)
CLIENTS: Final = {"old-client": "old", "new-client": "new"}

EXPECTED_ACCESS: Final = {
    "limited-by-old": access.LIMITED,
    "renewed-by-new": access.LIMITED,
    "revoked-by-old": access.REVOKED,
    "revoked-by-new": access.REVOKED,
}
"""What every member must let the holder of each of these certificates do."""

PROGRESS: Final = 5
"""The number of transfers, of jobs and of workflows that each client must complete to show progress."""

REPLAYS: Final = 10
"""Roughly how many earlier transfers each client resends in a check."""

HALLS: Final = 3
"""The number of the host's distributed actors that a check calls."""

FORWARDED_COMMANDS: Final = 5
"""The number of commands that each member forwards at a time."""


class Cluster(Processes):
    """Three members with an archive, a non-member host of distributed actors, and two clients, all with TLS.

    Args:
        nodes: The manager of the child processes and their files.
        trees: For each of "old" and "new", the directory that contains that version's `casty` package.
    """

    def __init__(self, nodes: Nodes, trees: Mapping[str, Path]) -> None:
        super().__init__(nodes, trees)
        self.ledger = Ledger(nodes.folder)
        self._expected_index_events: list[str] = []
        """All that the members may log about the unique index."""
        self._archive = nodes.folder / "archive"
        self._final_statements: list[Statement] = []
        self._upgraded_at = math.inf
        """The Unix time from which all nodes run the new version, and only stop gracefully."""
        # The clients try to reuse the last card's number at any time, so that card must keep it.
        self._cards_to_reissue = itertools.cycle(range(CARDS - 1))
        self._outcomes: dict[int, forwarding.Outcome] = {}
        """The outcome of each forwarded command, by its number."""
        self._replayed = Counter[str]()
        """The number of forwarded commands that "old" and "new" members replayed when they restarted."""

    async def form(self) -> None:
        """Start all members on the old version, and a client on each version."""
        self._archive.mkdir()
        await self._issue_certificates()
        for name in MEMBERS:
            await self._start_member(name, "old")
        for name in MEMBERS:
            await self._wait_until_ready(name)
        await self._call(MEMBERS[0], "issue_cards")
        # A snapshot includes the callback's state, and so the signature, only after the first command.
        await self._call(MEMBERS[0], "append", 1)
        for name in MEMBERS:
            await self._check_format(name)
        for index, (name, version) in enumerate(CLIENTS.items()):
            files = str(self._nodes.folder / name)
            await self._start(
                name, version, "client", files=files, first_number=index * 1_000_000, **self._contact(name)
            )
        await self._wait_until_accounts_exist()
        await self._check_index(MEMBERS[0])
        self._expected_index_events = self._unique_index_events()
        await self._start_host_and_duplicates()

    async def switch_host(self, version: str) -> None:
        """Restart the non-member host on another version."""
        await self._stop(HOST)
        await self._start_host(version)

    async def switch(self, name: str, version: str, *, kill: bool = False) -> None:
        """Restart a member on another version, with a snapshot and later log entries in its data directory.

        Those entries include forwarded commands, which the member replays.
        """
        signature = self._signature(name)
        await self._call(name, "snapshot")
        await self._wait_for_progress()
        forwarded = await self._forward_commands()
        await self._check_commands([name])
        await self._stop(name, kill=kill)
        await self._start_member(name, version)
        await self._wait_until_ready(name)
        await self._wait_for_restore(name, {signature})
        await self._check_replay(name, forwarded)

    async def restart_all(self) -> None:
        """Restart each node gracefully, one at a time. Call this once all nodes run the new version.

        From this call on, `audit_messages` fails if a message is neither handled nor becomes a dead letter.
        """
        self._upgraded_at = time.time()
        for name in MEMBERS:
            await self.switch(name, "new")
        await self.switch_host("new")

    def audit_messages(self) -> str:
        """After `finish`, check the messages to ordinary actors since `restart_all`, and describe them."""
        return messages.audit(self._nodes.folder, NODES, self._upgraded_at)

    def audit_forwarding(self) -> str:
        """After `finish`, check that a rollback replayed forwarded commands, and describe all such calls."""
        if not self._replayed["old"]:
            raise CheckError("no forwarded command committed just before a rollback, so none was replayed")
        counts = Counter(self._outcomes.values())
        return (
            f"of {counts.total():,} calls with forward=True, {counts['committed']:,} committed; "
            f"after a restart, old "
            f"members replayed {self._replayed['old']:,} of them, and new members {self._replayed['new']:,}"
        )

    async def send_snapshot(self, leader: str, name: str) -> None:
        """Keep a member down until the others have compacted their logs, so that it needs a snapshot."""
        await self._call(leader, "lead")
        await self._stop(name)
        await self._call(leader, "append", process.KEPT_ENTRIES + 1)
        await self._wait_for_progress()
        others = [other for other in MEMBERS if other != name]
        for other in others:
            await self._call(other, "snapshot")
        await self._start_member(name, self.versions[name])
        senders = [other for other in others if self.versions[other] != self.versions[name]]
        await self._wait_for_restore(name, {self._signature(sender) for sender in senders})
        await self._wait_until_ready(name)

    async def check(self, leader: str) -> None:
        """Check progress and idempotency keys under this leader, and audit all transfers so far."""
        began = time.time()
        # A busy machine can cause an election. The checks count only if the intended member still leads.
        async for _ in self._polls(lambda: f"{leader} does not keep the leadership"):
            await self._call(leader, "lead")
            await self._wait_for_progress()
            await self._replay()
            if await self._call(leader, "is_leader"):
                break
        segment_count = self._count_segments()
        await self._audit()
        await self._check_forwarding(leader)
        await self._check_halls()
        await self._check_unique_index(leader)
        await self._check_features(MEMBERS)
        await self._check_archive(leader, segment_count)
        await self._check_certificates(leader)
        await self._wait_for_messages(began)

    async def finish(self) -> None:
        """Stop the traffic, audit the last transfers, and shut down every process."""
        for name in CLIENTS:
            await self._call(name, "finish")
        await self._audit()
        self._final_statements = await self._statements(MEMBERS[0])
        async for _ in self._polls(lambda: "the leader did not archive the last writes"):
            statuses = [await self._call(name, "archive_status") for name in MEMBERS]
            if any(status["age"] == 0 for status in statuses):
                break
        for name in (*CLIENTS, HOST, *MEMBERS):
            await self._stop(name)

    async def restore_archive(self, version: str) -> None:
        """After `finish`, verify and restore the archive with a version, and compare it with the cluster."""
        self._check_chains()
        name = f"restored-{version}"
        directory = str(self._nodes.folder / name)
        await self._certificates(version, "issue", "--member", name)
        await self._casty(version, "backup", "verify", str(self._archive))
        await self._casty(version, "restore", str(self._archive), directory, "--node-id", name)
        await self._start(name, version, "member", **self._member_settings(name, version))
        await self._wait_until_ready(name)
        if await self._statements(name) != self._final_statements:
            raise CheckError(f"{name} sees other accounts than the cluster did when it stopped")
        await self._check_index(name)
        await self._check_uniqueness(name)
        await self._check_commands([name])
        await self._stop(name)

    async def adopt_execute(self) -> None:
        """Check that an `execute` that is repeated with its key returns the first result after a restart."""
        for name in MEMBERS:
            await self._start_member(name, "new")
        results: dict[int, int] = {}
        for name in MEMBERS:
            await self._wait_until_ready(name)
            number = len(self._outcomes)
            results[number] = await self._call(name, "execute", number)
            self._outcomes[number] = "committed"
        # The keys must survive in the snapshot of one member, and in the log of another.
        await self._call(MEMBERS[0], "snapshot")
        for name in MEMBERS:
            await self._stop(name, kill=name != MEMBERS[-1])
            await self._start_member(name, "new")
            await self._wait_until_ready(name)
            applied = await self._call(name, "commands")
            for number, result in results.items():
                again = await self._call(name, "execute", number)
                if again != result or applied[result - 1] != number:
                    raise CheckError(f"command {number} returned {result}, and then {again} on {name}")
        await self._check_commands(MEMBERS)
        for name in MEMBERS:
            await self._stop(name)
        await self._casty("new", "backup", "verify", str(self._archive))

    def _signature(self, name: str) -> str:
        return f"{name} ({self.versions[name]})"

    async def _issue_certificates(self) -> None:
        """Issue every certificate with the old version, then renew two and revoke one with the new version."""
        unlimited = ["--member", *MEMBERS, HOST, "--worker", *CLIENTS]
        await self._certificates("old", "issue", *unlimited)
        await self._certificates("old", "issue", "--client", *EXPECTED_ACCESS, "--only", *access.LISTED_TYPES)
        await self._certificates("old", "revoke", "revoked-by-old")
        # The new version must keep both the limits, which are not repeated here, and the earlier revocation.
        await self._certificates("new", "issue", "--member", MEMBERS[0], "--client", "renewed-by-new")
        await self._certificates("new", "revoke", "revoked-by-new")

    async def _start_member(self, name: str, version: str) -> None:
        settings = self._member_settings(name, version)
        await self._start(name, version, "member", archive=str(self._archive), **settings)

    async def _start_host(self, version: str) -> None:
        await self._start(
            HOST,
            version,
            "host",
            node_id=HOST,
            folder=str(self._nodes.folder),
            nodes=NODES,
            **self._contact(HOST),
        )

    async def _start_host_and_duplicates(self) -> None:
        """Start the host on the old version, and have the clients try to store duplicates."""
        await self._start_host("old")
        for name in CLIENTS:
            await self._call(name, "start_duplicates")

    def _member_settings(self, name: str, version: str) -> dict[str, object]:
        return {
            "signature": f"{name} ({version})",
            "node_id": name,
            "folder": str(self._nodes.folder),
            "nodes": NODES,
            "persistence_dir": str(self._nodes.folder / name),
            **self._contact(name),
        }

    def _contact(self, name: str) -> dict[str, object]:
        """Return the options with which a process finds the cluster, and authenticates as `name`."""
        tls = [str(self._tls_directory / file) for file in (f"{name}.pem", f"{name}.key", "ca.pem")]
        return {"cluster": self._nodes.folder.name, "seeds": self._seeds(without=name), "tls": tls}

    def _seeds(self, without: str) -> list[str]:
        running = self._nodes.running
        return [running[name].listen for name in MEMBERS if name in running and name != without]

    async def _wait_until_ready(self, name: str) -> None:
        async for _ in self._polls(lambda: f"{name} did not become ready; {name}.log says why"):
            if await self._call(name, "is_ready"):
                return

    async def _wait_for_restore(self, name: str, signatures: Set[str]) -> None:
        authors = " or ".join(sorted(signatures))
        async for _ in self._polls(lambda: f"{self._signature(name)} restored no snapshot of {authors}"):
            if not signatures.isdisjoint(await self._call(name, "restored")):
                return

    async def _wait_until_accounts_exist(self) -> None:
        """Wait until a transfer has changed every account. Before that, an account has no index entry."""
        async for _ in self._polls(lambda: "the transfers did not reach every account"):
            if all(steps for _, steps in await self._statements(MEMBERS[0])):
                return

    async def _wait_for_progress(self) -> None:
        self.ledger.read()
        before = self.ledger.completed.copy()
        stalled = [f"{name}.{kind}" for name in CLIENTS for kind in ("transfers", "charges", "parcels")]
        async for _ in self._polls(lambda: f"a majority is running, but {', '.join(stalled)} made no progress"):
            self.ledger.read()
            stalled[:] = [file for file in stalled if self.ledger.completed[file] < before[file] + PROGRESS]
            if not stalled:
                return

    async def _wait_for_messages(self, since: float) -> None:
        """Wait until every node's ordinary actor has handled a message from each of the other nodes.

        Only messages that were sent at or after the Unix time `since` count.
        """
        missing: list[str] = []
        async for _ in self._polls(lambda: f"no message reaches an ordinary actor from {', '.join(missing)}"):
            missing[:] = messages.list_missing_deliveries(self._nodes.folder, NODES, since)
            if not missing:
                return

    async def _check_archive(self, leader: str, segment_count: int) -> None:
        """Wait until the archive has grown beyond `segment_count`, without errors."""
        statuses: dict[str, Any] = {}
        async for _ in self._polls(lambda: f"{leader} does not extend the archive: {statuses}"):
            statuses.update({name: await self._call(name, "archive_status") for name in MEMBERS})
            is_healthy = not any(status["error"] for status in statuses.values())
            if is_healthy and statuses[leader]["chain"] and self._count_segments() > segment_count:
                break
            await self._call(leader, "lead")
        self._check_chains()

    def _count_segments(self) -> int:
        return len(list(self._archive.glob("*/log-*")))

    def _check_chains(self) -> None:
        """Raise CheckError if a leader has begun another chain, although the one before it had room."""
        *ended, newest = sorted(backup.parent for backup in self._archive.glob("*/backup.casty.gz"))
        for chain in ended:  # on a busy machine, the drill lasts long enough to fill one
            if sum(len(gzip.decompress(each.read_bytes())) for each in chain.glob("log-*")) <= LOG_BYTES_MIN:
                raise CheckError(f"both versions should extend {chain.name}, but one began {newest.name}")

    async def _check_certificates(self, leader: str) -> None:
        """Check that every member enforces limits and revocations on clients of both versions.

        Clients call the leader, so the members lead in turn. `leader` comes last, and keeps the leadership.
        """
        followers = [name for name in MEMBERS if name != leader]
        for member in (*followers, leader):
            await self._call(member, "lead")
            for client, certificate in itertools.product(CLIENTS, EXPECTED_ACCESS):
                await self._check_access(member, client, certificate)

    async def _check_access(self, member: str, client: str, certificate: str) -> None:
        options = self._contact(certificate) | {"seeds": [self._nodes.running[member].listen]}
        expected = EXPECTED_ACCESS[certificate]
        async for _ in self._polls(lambda: f"{member} does not keep the leadership"):
            found = await self._call(client, "probe", member, options)
            if found == expected:
                return
            if found is not None:
                raise CheckError(
                    f"on {self._signature(member)}, {client} with the certificate {certificate} {found}; "
                    f"expected: {expected}"
                )
            await self._call(member, "lead")

    async def _forward_commands(self) -> dict[int, forwarding.Outcome]:
        """Append new commands with `forward=True` on each member, and return their outcomes."""
        outcomes: dict[int, forwarding.Outcome] = {}
        for name in MEMBERS:
            first = len(self._outcomes)
            numbers = list(range(first, first + FORWARDED_COMMANDS))
            outcomes.update(zip(numbers, await self._call(name, "forward", numbers), strict=True))
            self._outcomes.update(outcomes)
        return outcomes

    async def _check_forwarding(self, leader: str) -> None:
        """Check that this leader commits forwarded commands."""
        found: dict[int, forwarding.Outcome] = {}
        # A busy machine can cause an election, so one round with other outcomes is not a failure.
        async for _ in self._polls(lambda: f"under {leader}, forwarded calls gave {found}"):
            await self._call(leader, "lead")
            found.clear()
            found.update(await self._forward_commands())
            if all(outcome == "committed" for outcome in found.values()):
                break
        await self._check_commands(MEMBERS)

    async def _check_commands(self, names: Sequence[str]) -> None:
        """Wait until these members have applied each committed command once, and no refused one."""
        problems: list[str] = []
        async for _ in self._polls(lambda: "; ".join(problems)):
            problems.clear()
            for name in names:
                applied = await self._call(name, "commands")
                forwarding.audit(name, self._outcomes, applied)
                missing = forwarding.list_missing(self._outcomes, applied)
                if missing:
                    problems.append(f"{self._signature(name)} did not apply the forwarded commands {missing}")
            if not problems:
                return

    async def _check_replay(self, name: str, outcomes: Mapping[int, forwarding.Outcome]) -> None:
        """Check that a restarted member has read these commands from its log, if they were committed."""
        await self._check_commands([name])
        missing = forwarding.list_missing(outcomes, await self._call(name, "commands_from_log"))
        if missing:
            raise CheckError(f"{self._signature(name)} did not replay the forwarded commands {missing}")
        self._replayed[self.versions[name]] += list(outcomes.values()).count("committed")

    async def _check_halls(self) -> None:
        """Check that the members, the host and both clients reach the host's actors."""
        callers = [*MEMBERS, HOST, *CLIENTS]
        for hall in range(HALLS):
            await self._check_room(f"hall/{hall}", callers)

    async def _check_unique_index(self, leader: str) -> None:
        """Check that the index has every card's entry, whichever version wrote it, and was never rebuilt."""
        await self._call(leader, "reissue_card", next(self._cards_to_reissue))
        await self._check_uniqueness(leader)
        # A rebuild of so few cards could finish between two attempts to store a duplicate.
        events = self._unique_index_events()
        if events != self._expected_index_events:
            raise CheckError(
                f"the unique index was dropped or rebuilt: the logs have {events}; "
                f"expected {self._expected_index_events}"
            )

    def _unique_index_events(self) -> list[str]:
        """Return what the members' logs say has happened to the unique index, such as "n1: dropping"."""
        events: list[str] = []
        for name in MEMBERS:
            log = (self._nodes.folder / f"{name}.log").read_text(encoding="utf-8", errors="replace")
            verbs = re.findall(r"(built|dropping|rebuilding) the index .*by_number", log)
            events += [f"{name}: {verb}" for verb in verbs]
        return events

    async def _replay(self) -> None:
        """Resend transfers from all phases through both clients, and expect the original replies."""
        replies = list(self.ledger.replies.items())
        stride = max(1, len(replies) // REPLAYS)
        for number, original in replies[::stride]:
            for name in CLIENTS:
                reply = Reply(*await self._call(name, "submit", astuple(self.ledger.transfers[number])))
                if reply != original:
                    raise CheckError(
                        f"{name} resent transfer {number} with its idempotency key and got {reply}; "
                        f"expected {original}"
                    )

    async def _audit(self) -> None:
        """Wait until every process sees exactly the expected effects of all transfers sent so far."""
        self.ledger.read()
        numbers = set(self.ledger.transfers)
        # Reading every account is costly, so do not start before the timers are due.
        await asyncio.sleep(process.DELAY_SECONDS_MAX)
        found: list[str] = []
        for name in self._nodes.running:
            async for _ in self._polls(lambda: "\n".join(found[:20])):
                statements = await self._statements(name)
                found[:] = [f"{name}: {text}" for text in self.ledger.differences(numbers, statements)]
                if not found:
                    break
