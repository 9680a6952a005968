"""Indexes that are added, rolled back and added again, while leaders are killed.

Three members store tickets. Clients create, change and delete them, list them through a unique and a
many-valued index, and try to store duplicates. The members are deployed three times: with the indexes,
without them, and with them again. Each member is replaced by killing it with SIGKILL while it leads, and then
leads again, so the two versions take turns. More leaders are killed during and after a build.

Each team of tickets has one writer, which therefore knows the right answer to every query. An answer must be
exactly that, or the error for an incomplete index. After each deploy that adds them, the whole indexes must
equal those computed from the actors.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Final

from casty import CastyError, DistributedActorSystem, NotExecutedError
from stress.indexes.actors import (
    CountEntries,
    Delete,
    Desk,
    Details,
    GetAll,
    Listing,
    ListTeam,
    Put,
    PutAll,
    Ticket,
    TryDuplicate,
)
from stress.indexes.model import check_listing
from stress.nodes import EXPECTED, CheckError, Nodes, polls, retry, until_answered

MEMBERS: Final = ("n1", "n2", "n3")
LABELS: Final = ("bug", "docs", "feature", "question", "urgent")

TEAM_SIZE: Final = 50
"""The number of keys that a team's tickets can have."""

CLIENTS: Final = 8
PAUSE_SECONDS_MAX: Final = 0.2
"""The longest pause between two writes of one client."""

CALL_SECONDS: Final = 10.0
INDEX_CALL_SECONDS: Final = 0.5
"""The timeout of a call that reads an index. It is short, so that clients keep writing during a build."""

BUILD_SYNC_DELAY: Final = 0.05
"""The delay of each disk sync that slows a build down enough to kill its leader halfway."""


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--teams",
        type=int,
        default=100,
        help=f"the number of teams, each with up to {TEAM_SIZE} tickets (default: %(default)s)",
    )


def is_incomplete_index(error: CastyError) -> bool:
    """Return whether a call failed because it read an index that is not complete (ACTOR-120)."""
    return isinstance(error, NotExecutedError) and "is not built yet" in str(error)


def keys_of(team: int) -> list[str]:
    """Return the keys of a team's tickets. They are spread over the whole order in which a build proceeds."""
    return [f"{number}-{team}" for number in range(TEAM_SIZE)]


class Traffic:
    """Changes tickets continuously, and checks every answer that comes from an index."""

    def __init__(self, client: DistributedActorSystem, teams: int) -> None:
        self.outcomes = Counter[str]()
        self._client = client
        self._desk = client.ref("desk", Desk)
        self._teams: list[dict[str, Details]] = [{} for _ in range(teams)]
        """The tickets of each team, by key."""
        self._numbers = itertools.count()
        self._is_stopping = False

    async def fill(self) -> None:
        for team, tickets in enumerate(self._teams):
            for key in keys_of(team):
                tickets[key] = self._draw_details(team)
            ask = partial(self._desk.ask, PutAll(tickets), timeout=CALL_SECONDS, idempotency_key=f"team {team}")
            await until_answered(ask)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the clients during the block, which is interrupted by CheckError if an answer is wrong."""
        self._is_stopping = False
        async with asyncio.TaskGroup() as tasks:
            for number in range(min(CLIENTS, len(self._teams))):
                tasks.create_task(self._run_client(range(number, len(self._teams), CLIENTS)))
            yield
            self._is_stopping = True

    async def wait_for(self, outcome: str, count: int = CLIENTS) -> None:
        """Wait until `count` more calls have had the given outcome."""
        goal = self.outcomes[outcome] + count
        async for _ in polls(lambda: f"too few calls had the outcome {outcome!r}: {dict(self.outcomes)}"):
            if self.outcomes[outcome] >= goal:
                return

    async def check_everything(self) -> int:
        """Compare the whole indexes with the actors, and return the number of entries. No client may run."""
        codes = 0
        labels = 0
        for team, written in enumerate(self._teams):
            tickets = await until_answered(partial(self._desk.ask, GetAll(keys_of(team)), timeout=CALL_SECONDS))
            if tickets != written:
                raise CheckError(f"the tickets of team {team} are {tickets}, but {written} were written")
            listing = await until_answered(partial(self._desk.ask, ListTeam(team), timeout=CALL_SECONDS))
            if listing is None:
                raise CheckError("the leader runs the old version after the deploy")
            check_listing(team, listing, tickets)
            codes += len(listing.codes)
            labels += len(listing.labels)
        counts = await until_answered(partial(self._desk.ask, CountEntries(), timeout=CALL_SECONDS))
        if counts != (codes, labels):
            raise CheckError(f"the indexes count {counts} entries, but the actors have {(codes, labels)}")
        return codes + labels

    def _draw_details(self, team: int) -> Details:
        labels = random.sample(LABELS, random.randrange(3))
        return Details(team, f"code {next(self._numbers)}", tuple(labels))

    async def _run_client(self, teams: range) -> None:
        while not self._is_stopping:
            await asyncio.sleep(random.uniform(0, PAUSE_SECONDS_MAX))
            team = random.choice(teams)
            await self._write(team)
            read = self._list if random.random() < 0.8 else self._try_duplicate
            try:
                outcome = await read(team)
            except EXPECTED as error:
                outcome = "incomplete index" if is_incomplete_index(error) else "unanswered"
            self.outcomes[outcome] += 1

    async def _write(self, team: int) -> None:
        """Create, change or delete one of the team's tickets, and wait until that has committed."""
        tickets = self._teams[team]
        key = random.choice(keys_of(team)[1:])
        message: Put | Delete
        if random.random() < 0.25:
            message = Delete()
            tickets.pop(key, None)
        else:
            message = Put(self._draw_details(team))
            tickets[key] = message.details
        ticket = self._client.ref(f"ticket/{key}", Ticket)
        request_id = f"write {next(self._numbers)}"
        await until_answered(lambda: ticket.ask(message, timeout=CALL_SECONDS, idempotency_key=request_id))
        self.outcomes["written"] += 1

    async def _list(self, team: int) -> str:
        listing = await self._desk.ask(ListTeam(team), timeout=INDEX_CALL_SECONDS)
        if listing is None:
            return "old version"
        check_listing(team, listing, self._teams[team])
        return "right listing"

    async def _try_duplicate(self, team: int) -> str:
        """Try to give a new ticket the code of the team's first ticket.

        That ticket never changes, so the code is a duplicate even if the call runs after it has timed out.
        """
        original = self._teams[team][keys_of(team)[0]]
        message = TryDuplicate(f"copy-{team}", original)
        is_rejected = await self._desk.ask(message, timeout=INDEX_CALL_SECONDS)
        if is_rejected is None:
            return "old version"
        if not is_rejected:
            raise CheckError(f"the complete index by_code accepted a duplicate for team {team}")
        return "rejected duplicate"


class Members:
    """The three member processes, each of which runs one of the two versions."""

    def __init__(self, nodes: Nodes) -> None:
        self.kills = 0
        self._nodes = nodes

    async def start(self, name: str, *, has_indexes: bool) -> None:
        # The long time limit keeps a busy machine from aborting a transaction.
        await self._nodes.start(
            name, {"has_indexes": has_indexes}, expected_cluster_size=len(MEMBERS), transaction_timeout=10
        )

    async def kill(self, name: str) -> None:
        await self._nodes.end([name])
        self.kills += 1

    async def wait_for_leader(self, *, is_building: bool = False, sync_delay: float = 0.0) -> str:
        """Return the leader's name, and delay every member's later disk syncs by `sync_delay` seconds.

        With `is_building`, wait until the leader has committed a part of a build.
        """
        wanted = "leader with a half-built index" if is_building else "leader"
        async for _ in polls(lambda: f"the cluster has no {wanted}; a fast machine may need more --teams"):
            reports = {
                name: await self._nodes.report(name, sync_delay=sync_delay) for name in self._nodes.running
            }
            for name, report in reports.items():
                if report["is_leader"] and (report["is_building"] or not is_building):
                    return name
        raise AssertionError("`polls` raises instead of ending")


async def replace_leaders(
    members: Members, client: DistributedActorSystem, traffic: Traffic, *, has_indexes: bool
) -> None:
    """Make each member the leader and kill it. Start all but the last one again with the given version.

    The leaders alternate between the versions, so the indexes are dropped and built repeatedly.
    """
    before = "old version" if has_indexes else "right listing"
    after = "right listing" if has_indexes else "old version"
    for name in MEMBERS:
        await retry(partial(client.transfer_leadership, name))
        await traffic.wait_for(before)
        await members.kill(name)
        if name != MEMBERS[-1]:
            await members.start(name, has_indexes=has_indexes)
            await retry(partial(client.transfer_leadership, name))
            await traffic.wait_for(after)


async def add_indexes(members: Members, client: DistributedActorSystem, traffic: Traffic) -> None:
    """Deploy the indexes. Kill one more leader during the last build, and another after it."""
    async with traffic.running():
        await replace_leaders(members, client, traffic, has_indexes=True)
        builder = await members.wait_for_leader(is_building=True, sync_delay=BUILD_SYNC_DELAY)
        await members.kill(builder)
        await members.start(MEMBERS[-1], has_indexes=True)
        await members.start(builder, has_indexes=True)
        await members.wait_for_leader()
        await traffic.wait_for("right listing")
        leader = await members.wait_for_leader()
        await members.kill(leader)
        await members.start(leader, has_indexes=True)
        await traffic.wait_for("right listing")
        await traffic.wait_for("rejected duplicate", 1)
    entries = await traffic.check_everything()
    print(f"deploy: all {entries:,} entries equal those computed from the actors", flush=True)


async def roll_back(members: Members, client: DistributedActorSystem, traffic: Traffic) -> None:
    """Deploy the version without indexes, and let it change tickets."""
    async with traffic.running():
        await replace_leaders(members, client, traffic, has_indexes=False)
        await members.start(MEMBERS[-1], has_indexes=False)
        await traffic.wait_for("old version", 5 * CLIENTS)
    print("rollback: every member runs the version without indexes", flush=True)


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Run the workload in `folder`. Raise CheckError if a check fails."""
    async with Nodes("indexes", folder) as nodes:
        members = Members(nodes)
        for name in MEMBERS:
            await members.start(name, has_indexes=False)
        async with nodes.client() as client:
            client.register_type(Details)
            client.register_type(Listing)
            traffic = Traffic(client, options.teams)
            await traffic.fill()
            await add_indexes(members, client, traffic)
            await roll_back(members, client, traffic)
            await add_indexes(members, client, traffic)
    outcomes = ", ".join(f"{outcome}: {count:,}" for outcome, count in sorted(traffic.outcomes.items()))
    print(f"{members.kills} leaders were killed; {outcomes}", flush=True)
