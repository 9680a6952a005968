"""A drill that takes one application through its whole life, from an embedded node to disaster recovery.

The application is a shop with a unique index, timers, jobs and distributed actors. It uses only Casty's public
API, and the drill operates it with the manual's commands, which it prints. Under traffic, the shop:

- starts embedded with an archive, loses its disk, and restores itself;
- is refused after a careless rename, and accepted with `stored_as`;
- grows to three members with TLS, follower reads and a limited worker;
- has its leader killed, frozen and shut down;
- is copied for staging, has a key revoked, and is stopped all at once;
- suffers a deploy that deletes orders, and is restored to the second before;
- loses every disk, and is restored and exported.

After each step, the data must be exactly what the clients wrote, the index must match the orders, and every
timer and job must take effect once. Only a lost disk may cost writes, and only those of the archive's window.
The drill takes about four minutes.
"""

import argparse
import asyncio
import math
import random
import shutil
import signal
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import casty
from stress.lifecycle.deployment import MEMBERS, TRANSACTION_SECONDS, Deployment
from stress.lifecycle.history import (
    WINDOW_SECONDS,
    Cut,
    check_charged_by,
    check_complete,
    check_time,
    check_window,
    unpaid_orders,
)
from stress.lifecycle.shop.actors import CountWrites, Customer
from stress.lifecycle.traffic import CUSTOMERS, Traffic, Website
from stress.nodes import RETRY_SECONDS, CheckError, polls

CARELESS_RENAME: Final = {"self.reference": "self.code"}
SAFE_RENAME: Final = CARELESS_RENAME | {"class Order(": '@casty.stored_as(code="reference")\nclass Order('}
FAULTY_CLEANUP: Final = SAFE_RENAME | {"KEPT_ORDERS: Final = 100_000": "KEPT_ORDERS: Final = 1"}


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add nothing, because the drill has no options of its own."""


def report(text: str) -> None:
    print(f"    {text}", flush=True)


def timestamp(seconds: int) -> str:
    """Format a Unix time in UTC for the `--until` option of `casty restore` and `casty export`."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


class Drill:
    """The steps of the `lifecycle` stress test, which deploy, damage and restore a small shop application.

    Each step continues from the state that the previous one left.
    """

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.folder = deployment.folder
        self.website = Website(deployment.ports["web"])
        self.traffic = Traffic(self.website)
        self.failover_times: list[int] = []
        """The first whole second after each fault of a leader."""

    async def run(self) -> None:
        steps = {
            "Start embedded, with an archive": self.start,
            "Lose the disk, and restore automatically": self.lose_only_disk,
            "Rename an attribute, first carelessly": self.rename,
            "Grow to three members, with TLS, follower reads and a limited worker": self.grow,
            "Kill the leader": self.kill_leader,
            "Freeze the leader": self.freeze_leader,
            "Shut the leader down": self.stop_leader,
            "Make a staging copy": self.copy_for_staging,
            "Revoke the worker's key": self.revoke_key,
            "Stop all members at once, and start them again": self.stop_all,
            "Deploy a release that deletes orders, and restore to the second before": self.undo_faulty_deploy,
            "Lose every disk, and restore": self.lose_all_disks,
            "Back up and export": self.back_up,
        }
        began = time.monotonic()
        for number, (title, step) in enumerate(steps.items(), start=1):
            print(f"step {number} of {len(steps)}, at {time.monotonic() - began:.0f} s: {title}", flush=True)
            await step()
            await self.check_production()

    async def check_production(self) -> None:
        """Check that the main cluster has every acknowledged write, and has run each order's timer and job."""
        cut = await self.traffic.compare(self.website)
        check_complete(cut)
        statements = await self.traffic.wait_until_paid(self.website)
        orders = sum(len(statement.orders) for statement in statements.values())
        report(f"ok: {orders} orders, each indexed and charged once, and {len(cut.kept) - orders} basket items")

    async def check_worker(self, worker: str, *, since: float) -> None:
        """Check that the job worker `worker` has charged every order placed after the Unix time `since`."""
        writes = [write for write in self.traffic.writes if write.client in CUSTOMERS and write.began > since]
        statements = await self.traffic.wait_until_paid(self.website)
        check_charged_by(statements, [(write.client, write.number) for write in writes], worker)
        report(f"{worker} has charged all {len(writes)} new orders")

    async def export(self, source: str, name: str, until: int | None = None) -> Cut:
        """Export a backup or the archive to SQLite, and return which of the clients' writes it has and lacks.

        It must have exactly the writes up to the Unix time `until`, or without that, all acknowledged ones.
        """
        option = "" if until is None else f" --until {timestamp(until)}"
        await self.deployment.casty(f"export {source} {name}.db{option}")
        cut = self.traffic.compare_export(self.folder / f"{name}.db")
        if until is None:
            check_complete(cut)
        else:
            check_time(cut, until)
        report(f"the export has exactly the expected {len(cut.kept)} writes")
        return cut

    async def start_embedded(self, **options: object) -> None:
        """Start the web server with its embedded node, first restoring from the archive if it has no data."""
        await self.deployment.casty("restore backups n1 --node-id n1 --if-missing --take-over --resume")
        await self.deployment.start_web(
            "web", directory="n1", archive="backups", transaction_timeout=TRANSACTION_SECONDS, **options
        )

    async def start_web_client(self) -> None:
        deployment = self.deployment
        await deployment.start_web(
            "web", seeds=deployment.seeds, tls=deployment.tls_files("web"), reads="followers"
        )

    async def destroy(self, processes: list[str], directories: list[str]) -> float:
        """Kill processes under traffic, remove their data directories, and return the time of the disaster."""
        async with self.traffic.running():
            # If the traffic were shorter than the window, an archive that had stopped would go unnoticed.
            await asyncio.sleep(WINDOW_SECONDS + random.uniform(0, 3))
            destroyed = time.time()
            await self.deployment.kill(*processes)
            self.traffic.abandon()
        for directory in directories:
            shutil.rmtree(self.folder / directory)
        return destroyed

    async def accept_loss(self, destroyed: float) -> None:
        """Check that a restore lost only writes from just before the disks were lost at the time `destroyed`.

        Then remove those writes from the clients' history, so that later checks do not expect them.
        """
        cut = await self.traffic.compare(self.website)
        seconds = check_window(cut, destroyed)
        report(f"restored {len(cut.kept)} writes; the last {seconds:.1f} s are lost ({len(cut.lost)} writes)")
        self.traffic.forget_lost(cut)

    async def replace_cluster(self, until: int | None = None) -> None:
        """Build a new cluster from the backup archive: restore n1, and add n2 and n3.

        The restore goes to the Unix time `until`, if given, and the new cluster takes over writing to the
        archive. Timers and jobs stay paused until `casty actors resume`.
        """
        option = "" if until is None else f" --until {timestamp(until)}"
        await self.deployment.casty(f"restore backups n1 --node-id n1{option} --take-over")
        await self.deployment.start_members(*MEMBERS)
        await self.deployment.administer("members add n2 n3")

    async def start(self) -> None:
        (self.folder / "backups").mkdir()
        self.deployment.build_release("first", {})
        await self.start_embedded()
        async with self.traffic.running():
            pass

    async def lose_only_disk(self) -> None:
        destroyed = await self.destroy(["web"], ["n1"])
        await self.start_embedded()
        await self.accept_loss(destroyed)

    async def rename(self) -> None:
        async with self.traffic.running():
            await self.deployment.stop("web")
            self.deployment.build_release("careless", CARELESS_RENAME)
            try:
                await self.start_embedded()
            except CheckError:
                if 'stored_as(code="reference")' not in self.deployment.log("web"):
                    raise
                report("the careless release is refused, with the advice to use `stored_as`")
            else:
                raise CheckError("a release that cannot read the orders has started")
            self.deployment.build_release("renamed", SAFE_RENAME)
            await self.start_embedded()
            await self.traffic.run_steadily()

    async def grow(self) -> None:
        deployment = self.deployment
        await deployment.casty("certificates issue tls --member n1 n2 n3 --client web --administrator ops")
        await deployment.casty("certificates issue tls --worker payments --only job:Charge")
        # The worker keeps this copy, because whoever steals its key will not install the revocation.
        shutil.copy(self.folder / "tls/ca.pem", self.folder / "first-ca.pem")
        async with self.traffic.running():
            await deployment.stop("web")
            await self.start_embedded(port=deployment.ports["n1"], tls=deployment.tls_files("n1"))
            await deployment.start_members("n2", "n3")
            await deployment.administer("members add n2 n3")
            await deployment.start_worker("payments", ca=self.folder / "first-ca.pem")
            await deployment.stop("web")
            moved = time.time()
            await asyncio.gather(deployment.start_members("n1"), self.start_web_client())
            async for _ in polls(lambda: "the web server never reads from a follower"):
                if follower := await self.website.call("follower_id"):
                    report(f"the web server reads from the follower {follower}")
                    break
            await self.traffic.run_steadily()
        await self.check_worker("payments", since=moved)
        await self.wait_for_refusal("job:Charge")
        report("the worker's certificate cannot read a customer")

    async def wait_for_refusal(self, reason: str) -> None:
        """Wait until the cluster refuses the `payments` worker's certificate with an error that has `reason`.

        Each attempt queries a customer actor. Raise CheckError if a query succeeds or time runs out.
        """
        cert, key, _ = self.deployment.tls_files("payments")
        tls = casty.TLS(cert, key, str(self.folder / "first-ca.pem"))
        deadline = time.monotonic() + RETRY_SECONDS
        async with casty.connect(self.deployment.seeds, tls=tls) as client:
            while True:
                try:
                    await client.ref(f"customer/{CUSTOMERS[0]}", Customer).ask(CountWrites(), timeout=1)
                except casty.CastyError as error:
                    if reason in str(error):
                        return
                    if time.monotonic() > deadline:
                        raise CheckError(
                            f"expected a refusal that mentions {reason!r}; got {error!r}"
                        ) from None
                    await asyncio.sleep(0.2)
                else:
                    raise CheckError("a certificate that is limited to one job has read a customer")

    async def choose_victim(self) -> str:
        """Return the name of the leader, which the caller is about to disrupt, and record the time."""
        leader = await self.deployment.find_leader()
        self.failover_times.append(math.ceil(time.time()))
        report(f"the leader is {leader}")
        return leader

    async def kill_leader(self) -> None:
        async with self.traffic.running():
            leader = await self.choose_victim()
            await self.deployment.kill(leader)
            await self.deployment.start_members(leader)
            await self.traffic.run_steadily()

    async def freeze_leader(self) -> None:
        async with self.traffic.running():
            leader = self.deployment.running[await self.choose_victim()]
            leader.signal(signal.SIGSTOP)
            await self.traffic.run_steadily()
            leader.signal(signal.SIGCONT)
            await self.traffic.run_steadily()

    async def stop_leader(self) -> None:
        async with self.traffic.running():
            leader = await self.choose_victim()
            await self.deployment.stop(leader)
            await self.deployment.start_members(leader)
            await self.traffic.run_steadily()

    async def copy_for_staging(self) -> None:
        deployment = self.deployment
        # Without a worker, jobs pile up, so the copy is sure to contain some that production has yet to run.
        await deployment.stop("payments")
        stopped = time.time()
        async with self.traffic.running():
            await asyncio.sleep(WINDOW_SECONDS)
            copied = time.time()
            await deployment.casty("restore backups staging-data --node-id s1")
        await deployment.start_worker("payments", ca=self.folder / "first-ca.pem")
        arguments = "--persistence-dir staging-data --cluster staging --expected-cluster-size 1"
        await deployment.start_node("staging", f"shop.actors:setup_staging {arguments}", {})
        await deployment.start_web("staging-web", seeds=[deployment.address("staging")], cluster="staging")
        staging = Website(deployment.ports["staging-web"])
        cut = await self.traffic.compare(staging)
        report(f"the copy has {len(cut.kept)} writes, and is {check_window(cut, copied):.1f} s behind")
        unpaid = unpaid_orders(await self.traffic.read_statements(staging))
        await deployment.casty(
            f"actors resume --cluster staging --seeds {deployment.address('staging')}", retry=True
        )
        check_charged_by(await self.traffic.wait_until_paid(staging), unpaid, "stand-in")
        report(f"in staging, the stand-in has charged the {len(unpaid)} orders that were paused")
        await deployment.stop("staging-web", "staging")
        await self.check_worker("payments", since=stopped)

    async def revoke_key(self) -> None:
        deployment = self.deployment
        async with self.traffic.running():
            await deployment.casty("certificates revoke tls payments")
            await self.wait_for_refusal("revoked")
            await self.traffic.run_steadily()
            revoked = time.time()
            # The old worker is still running, and has no competitor for the jobs of these orders.
            await self.traffic.run_steadily()
            await deployment.casty("certificates issue tls --worker payments2 --only job:Charge")
            await deployment.start_worker("payments2")
        await self.check_worker("payments2", since=revoked)
        await deployment.kill("payments")

    async def stop_all(self) -> None:
        async with self.traffic.running():
            await self.deployment.stop(*MEMBERS)
            # A graceful shutdown archives every acknowledged write (ACTOR-124).
            await self.export("backups", "stopped")
            await self.deployment.start_members(*MEMBERS)
            await self.traffic.run_steadily()
        for number, until in enumerate(self.failover_times, start=1):
            await self.export("backups", f"failover-{number}", until)

    async def undo_faulty_deploy(self) -> None:
        deployment = self.deployment
        deployment.build_release("faulty", FAULTY_CLEANUP)
        async with self.traffic.running():
            for member in MEMBERS:
                await deployment.stop(member)
                await deployment.start_members(member)
                await deployment.administer(f"status --restarted {member}")
            await self.traffic.run_steadily()
        try:
            await self.traffic.compare(self.website)
        except CheckError as error:
            report(f"the check finds the damage: {error}")
        else:
            raise CheckError("the check did not notice that the faulty release has deleted orders")

        until = math.floor(min(write.began for write in self.traffic.writes if write.deleted)) - 1
        await deployment.stop(*MEMBERS)
        exported = await self.export("backups", "before", until)
        for member in MEMBERS:
            (self.folder / member).rename(self.folder / f"{member}.old")
        deployment.release = "renamed"
        # The web server and the worker keep running, and must find the new cluster by themselves.
        await self.replace_cluster(until)
        cut = await self.traffic.compare(self.website)
        if cut != exported:
            raise CheckError(f"the restore has {len(cut.kept)} writes, but the export has {len(exported.kept)}")
        report(f"the deleted orders are back, and the {len(cut.lost)} later writes are gone")
        self.traffic.forget_lost(cut)
        await deployment.administer("actors resume")

    async def lose_all_disks(self) -> None:
        destroyed = await self.destroy([*MEMBERS, "web"], [*MEMBERS])
        await self.replace_cluster()
        await self.start_web_client()
        await self.accept_loss(destroyed)
        await self.deployment.administer("actors resume")

    async def back_up(self) -> None:
        async with self.traffic.running():
            await self.deployment.administer("status")
        await self.deployment.administer("backup create now.casty")
        await self.export("now.casty", "now")
        await self.deployment.stop(*MEMBERS)
        await self.deployment.casty("backup verify backups")
        # The archive has these writes only if the restored cluster has become its owner.
        await self.export("backups", "archived")
        await self.deployment.start_members(*MEMBERS)


async def stress(options: argparse.Namespace, folder: Path) -> None:
    """Run the drill in `folder`. Raise CheckError if a check fails."""
    async with Deployment(folder) as deployment:
        await Drill(deployment).run()
        await deployment.stop(*deployment.running)
