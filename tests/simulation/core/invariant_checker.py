"""Safety checks that run after every step of every server: Figure 3 of the paper, and Casty's own rules."""

from bisect import bisect_left
from typing import TYPE_CHECKING

from casty.raft.configuration import decode_configuration
from casty.raft.events import Committed, Ready, Restored, Role, Status, Stored
from casty.raft.types import (
    ClusterId,
    Configuration,
    Entry,
    EntryKind,
    Members,
    Recovered,
    ServerId,
    Write,
    base_after,
)
from tests.simulation.core.bounds import require_bounds, require_short_log_if_alone
from tests.simulation.core.cluster_model import ClusterModel, describe, has_quorum
from tests.simulation.core.configuration_checks import require_valid_configurations
from tests.simulation.core.counters import Counters
from tests.simulation.core.log_hash_chain import Delta, DiskModel, IndexedConfiguration
from tests.simulation.core.message_checker import MessageChecker
from tests.simulation.core.states import situation
from tests.simulation.core.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.core.clients import Clients
    from tests.simulation.core.process import Process
    from tests.simulation.core.states import Situation

CAMPAIGNING = (Role.PRE_CANDIDATE, Role.CANDIDATE)


class InvariantChecker:
    """An observer that models every server's log and disk, and checks each step against the history so far."""

    def __init__(self, clients: Clients, counters: Counters) -> None:
        self.clients = clients
        self.counters = counters
        self.models: dict[Members, ClusterModel] = {}
        """The model of each cluster, keyed by its founding members."""
        self.clusters: dict[ClusterId, Members] = {}
        """The founding members of each cluster that has committed an entry, keyed by cluster id."""
        self.disk_models: dict[ServerId, DiskModel] = {}
        self.replaced_disks: dict[ServerId, DiskModel] = {}
        self.renamed: set[ServerId] = set()
        """The servers whose intact disk received a new storage id at a restart (FORM-14)."""
        self.message_checker = MessageChecker()
        self.situations: set[Situation] = set()

    # ---------------------------------------------------------------------------------------------- the disk

    def booted(self, process: Process, recovered: Recovered) -> None:
        """Check that a starting process recovered exactly the state that was durable, and begin to track it."""
        hard = recovered.hard_state
        if hard.lock is None and hard.voted_for is None:  # a FRESH directory keeps its term (spec FORM-14)
            self.disk_models.setdefault(process.server, DiskModel(hard))
        disk_model = self.disk_models.setdefault(process.server, DiskModel())
        disk_model.pending.clear()
        chain = disk_model.chain
        found = (
            recovered.hard_state,
            _covered(recovered),
            recovered.base.index,
            recovered.last_index - recovered.base.index,
        )
        if found != (disk_model.hard_state, chain.covered, chain.base, len(chain.links)):
            raise Violation(
                "durable state is recovered", f"{process.server} recovered {found}, not {disk_model.hard_state}"
            )
        process.chain = chain.copy()
        process.model = self._model_of(process)
        process.status = status = process.raft.status()
        process.commit = chain.covered
        if (status.term, status.voted_for) != (hard.term, hard.voted_for):
            raise Violation("term and vote are recovered", f"{status} after {hard}")
        self._compare_status(process, status, status)
        self._compare_log(process, status)

    def synced(self, server: ServerId, token: int) -> None:
        self.disk_models[server].sync(token)

    # ------------------------------------------------------------------------------------------- every `ready`

    def ready(self, process: Process, ready: Ready) -> None:
        """Check one `Ready` batch of a server's output, before its writes and messages take effect."""
        status = process.raft.status()
        before = process.status
        led_term = process.led_term
        configuration = process.chain.configuration
        if process.led_term and (status.role is not Role.LEADER or status.term != process.led_term):
            self.on_step_down(process)
        if ready.write is not None or status != before or not self._has_same_log(process):
            self._compare_status(process, before, status)
            if ready.write is not None:
                self._wrote(process, ready.write, status)
                if led_term and process.model is not None:
                    require_valid_configurations(process, ready.write, led_term, status)
            self._compare_log(process, status)
            self._require_right_to_campaign(process, status)
        if status.role is Role.LEADER and process.led_term != status.term:
            self._elected(process, status)
        if status.commit_index > process.commit:
            self._committed(process, status, led_term, configuration)
        process.status = status
        self.situations.add(situation(process, status))
        disk_model = self.disk_models[process.server]
        for outgoing in ready.messages:
            self.message_checker.check_outgoing(process, disk_model, outgoing)
        if ready.messages:
            self.message_checker.require_terms_rise(process, ready.messages)
            require_bounds(process)
        for effect in ready.apply:
            self._check_delivery(process, disk_model, effect)

    def on_step_down(self, process: Process) -> None:
        """Record that a process no longer leads, and freeze its log for checking late acknowledgments."""
        if (
            process.led_term
            and process.model is not None
            and process.model.chains.get(process.led_term) is process.chain
        ):
            process.model.chains[process.led_term] = process.chain.copy()
        process.led_term = 0

    def _compare_status(self, process: Process, before: Status, status: Status) -> None:
        if status.term < before.term:
            raise Violation("terms never decrease", f"{process.server}: {before.term}, then {status.term}")
        if status.commit_index < before.commit_index:
            raise Violation(
                "commit index never decreases", f"{before.commit_index}, then {status.commit_index}"
            )
        if status.term == before.term and before.voted_for not in (None, status.voted_for):
            raise Violation("one vote per term", f"{before.voted_for}, then {status.voted_for}")
        if not status.snapshot_index <= status.commit_index <= status.last_log_index:
            raise Violation("commit within the log", f"{status}")

    def _require_right_to_campaign(self, process: Process, status: Status) -> None:
        """Check that a campaigning server is a voter or has uncommitted entries (MEMBERS-5)."""
        configuration = process.chain.configuration
        if status.role not in CAMPAIGNING or configuration is None or configuration.has_vote(process.server):
            return
        if status.last_log_index <= status.commit_index:
            text = f"{process.server} is {status.role}; members are {describe(configuration)}"
            raise Violation("only voters campaign", text)

    def _wrote(self, process: Process, write: Write, status: Status) -> None:
        """Apply a write to the model of the server's log, and check Leader Append-Only (paper, Figure 3)."""
        chain = process.chain
        if write.entries or write.snapshot is not None:
            model = process.model = self._model_of(process)
            if model is not None and process.server in model.origin and not process.raft._state.hard.lock:
                raise Violation("first members are locked", f"{process.server} has a log, and never voted")
        if (
            process.led_term == status.term
            and write.first_index is not None
            and write.first_index <= chain.last
        ):
            text = f"{process.server} rewrites {write.first_index} of {chain.last} in its term {status.term}"
            raise Violation("leader append-only", text)
        if write.hard_state is not None and write.hard_state.lock:
            self.message_checker.require_unanimity(process, write.hard_state)
        delta = self._delta(process, write)
        chain.change(delta)
        self.disk_models[process.server].pending.append(delta)

    def _delta(self, process: Process, write: Write) -> Delta:
        """Check a write's snapshot and entries against the cluster's history, and convert it to a `Delta`."""
        snapshot = None
        covered = None
        base = None
        before = 0
        chain = process.chain
        model = process.model
        if write.snapshot is not None:
            assert model is not None
            index = write.snapshot.last_included_index
            term = write.snapshot.last_included_term
            if index > len(model.committed) or model.committed[index - 1].entry.term != term:
                raise Violation(
                    "snapshots hold what is committed", f"{process.server} has a snapshot of {index}@{term}"
                )
            covered = model.configuration_at(index)
            if (write.snapshot.origin, write.snapshot.configuration) != (model.origin, covered):
                text = (
                    f"{process.server} has a snapshot of {index} with {describe(write.snapshot.configuration)}"
                )
                raise Violation("snapshots hold their configuration", f"{text}, not {describe(covered)}")
            before = model.committed[index - 1].link
            self._require_kept(process, write, index, before)
            snapshot = (index, term, before)
            kept = write.base or base_after(write.snapshot)
            if not write.kept:  # a transfer retains the entries that follow its snapshot
                require_short_log_if_alone(process, index, kept.index)
            base = (kept.index, kept.term, model.committed[kept.index - 1].link if kept.index else 0)
        terms = []
        links = []
        configurations = list[IndexedConfiguration]()
        if write.entries:
            assert write.first_index is not None
            at = int(write.first_index)
            if snapshot is None or at > snapshot[0] + 1:
                before = chain.link_at(at - 1) or 0
            for entry in write.entries:
                before = self._enter(process, before, at, entry)
                terms.append(int(entry.term))
                links.append(before)
                if entry.kind is EntryKind.MEMBERS:
                    configurations.append(IndexedConfiguration(at, decode_configuration(entry.data)))
                at += 1
        changed = write.first_index, terms, links
        return Delta(write.token, write.hard_state, snapshot, covered, *changed, base, configurations)

    def _require_kept(self, process: Process, write: Write, index: int, entry_hash: int) -> None:
        """Check that a snapshot discards a conflicting log and keeps a matching one (SNAP-5, SNAP-6)."""
        chain = process.chain
        if write.first_index is None and chain.link_at(index) not in (None, entry_hash):
            raise Violation("log matching", f"snapshot of {index} keeps a conflicting log")
        rewrites = write.first_index is not None and write.first_index <= chain.last
        if rewrites and chain.link_at(index) == entry_hash and process.unchecked_events <= 1:
            raise Violation(
                "a matching log is kept", f"snapshot of {index} discards a matching log up to {chain.last}"
            )

    def _enter(self, process: Process, before: int, at: int, entry: Entry) -> int:
        if process.model is None:
            raise Violation("entries belong to a cluster", f"{process.server} has entry {at} but no cluster")
        entry_hash = process.model.enter(before, at, entry)
        if entry.kind is EntryKind.COMMAND:
            self.clients.appeared(entry.data)
        return entry_hash

    def _has_same_log(self, process: Process) -> bool:
        """Return whether the core's log base and configuration are unchanged since the last `_compare_log`."""
        raft = process.raft
        return raft.configuration is process.configuration and raft.log.base_index == process.chain.base

    def _compare_log(self, process: Process, status: Status) -> None:
        """Check that the core's in-memory log and configuration agree with the writes that it has issued."""
        chain = process.chain
        have = (status.snapshot_index, status.snapshot_term, status.last_log_index, status.last_log_term)
        begins = process.raft.log.base_index
        if (begins, *have) != (chain.base, chain.covered, chain.covered_term, chain.last, chain.last_term):
            text = f"{process.server}: {begins} {have}, written was {chain.base} {chain.covered}..{chain.last}"
            raise Violation("every change is written", f"{text}@{chain.last_term}")
        process.configuration = process.raft.configuration
        if process.configuration != chain.configuration:
            text = f"{process.server} uses {process.configuration}, its log says {chain.configuration}"
            raise Violation("the last configuration is in force", text)

    # ------------------------------------------------------------------------------------ leaders and commits

    def _elected(self, process: Process, status: Status) -> None:
        """Record a new leader, and check Election Safety and Leader Completeness (paper, Figure 3)."""
        model = process.model
        term = int(status.term)
        me = process.server
        if model is None:
            raise Violation("leaders have a cluster", f"{me} leads term {term}")
        process.world.stale_disks.on_elected(process)
        first = model.leaders.setdefault(term, (me, process.boot))
        if first != (me, process.boot):
            raise Violation("election safety", f"{first[0]} and {me} both lead term {term}")
        index, entry_hash = model.last_committed_before(term)
        if process.chain.base < index and process.chain.link_at(index) != entry_hash:
            text = f"{me} leads term {term} without the committed entry {index}; its log ends at "
            raise Violation("leader completeness", f"{text}{process.chain.last}@{process.chain.last_term}")
        self._require_votes(process, model, term)
        process.led_term = term
        process.inherited = process.chain.base + bisect_left(process.chain.terms, term)
        model.chains[term] = process.chain
        self.counters.elected(model.origin, me)

    def _require_votes(self, process: Process, model: ClusterModel, term: int) -> None:
        """Check that a new leader's own vote is durable and that it received enough votes (VOTE-6, FORM-3)."""
        granted = {process.server} | process.granted.get(term, set())
        hard = self.disk_models[process.server].hard_state
        if hard.term < term or (hard.term == term and hard.voted_for != process.server):
            raise Violation("own vote durable", f"{process.server} leads term {term}; its disk has {hard}")
        formed = process.chain.base > 0 or process.chain.terms[0] < term
        configuration = process.chain.configuration
        assert configuration is not None
        if not (has_quorum(configuration, granted) if formed else granted.issuperset(model.origin)):
            names = ", ".join(sorted(map(str, granted)))
            text = f"{process.server} leads term {term} by {names}; members are {describe(configuration)}"
            raise Violation("elected by a quorum", text)

    def _committed(
        self, process: Process, status: Status, led_term: int, configuration: Configuration | None
    ) -> None:
        """Check an increase of a server's commit index against the cluster's committed log.

        `configuration` is the one in force before this step. It is the one that decided the commit, because a
        leader appends the next configuration only afterward.
        """
        model = process.model
        chain = process.chain
        assert model is not None
        commit = int(status.commit_index)
        known = len(model.committed)
        for index in range(max(process.commit, chain.base) + 1, min(commit, known) + 1):
            if chain.link_at(index) != model.committed[index - 1].link:
                raise Violation("state machine safety", f"{process.server} commits a wrong entry at {index}")
        if commit > known:
            self._announced(process, model, commit, led_term, configuration)
        process.commit = commit

    def _announced(
        self,
        process: Process,
        model: ClusterModel,
        commit: int,
        led_term: int,
        configuration: Configuration | None,
    ) -> None:
        """Check and record entries that this server is the first to commit (COMMIT-1).

        The last entry must be from the leader's own term and durable on a quorum. Several events can occur
        between two checks, so the server may lead now or have led before them, in term `led_term`.
        """
        chain = process.chain
        known = len(model.committed)
        term = chain.term_at(commit)
        if not led_term and not process.led_term:
            raise Violation("leaders commit", f"{process.server} commits {commit}, which no leader announced")
        if term is None or term not in (led_term, process.led_term):
            text = f"{process.server} commits {commit}@{term}, leading in term {process.led_term or led_term}"
            raise Violation("leaders commit only in their own term", text)
        entry_hash = chain.link_at(commit)
        assert entry_hash is not None
        assert configuration is not None
        model.require_durable(configuration, commit, entry_hash)
        if known == 0:
            self._require_one_cluster(model, configuration)
        for index in range(known + 1, commit + 1):
            at = chain.link_at(index)
            entry_term = chain.term_at(index)
            assert at is not None
            assert entry_term is not None
            model.record_commit(index, at, entry_term, term)
            self.clients.on_committed(index, model.committed[-1].entry)
            if model.committed[-1].entry.kind is EntryKind.MEMBERS:
                self.counters.add("configurations committed")

    def _require_one_cluster(self, model: ClusterModel, first: Configuration) -> None:
        """Check that a new cluster shares no founding server and no id with another cluster
        (FORM-2, FORM-3).
        """
        if first != Configuration(first.cluster_id, model.origin):
            raise Violation("one cluster", f"{describe(first)} begins the cluster of {model.origin}")
        for other in self.models.values():
            shared = set(other.origin) & set(model.origin)
            if other is not model and other.committed and shared:
                raise Violation("one cluster", f"{model.origin} and {other.origin} share {shared}")
        if self.clusters.setdefault(first.cluster_id, model.origin) != model.origin:
            raise Violation("one cluster", f"{model.origin} has the id of {self.clusters[first.cluster_id]}")

    def _model_of(self, process: Process) -> ClusterModel | None:
        origin = process.raft.origin
        if process.raft.configuration is None or origin is None:
            return None
        if process.model is not None and process.model.origin != origin:
            raise Violation(
                "servers never change clusters", f"{process.server}: {process.model.origin}, then {origin}"
            )
        if origin not in self.models:
            self.models[origin] = ClusterModel(origin, self.disk_models, self.replaced_disks)
        return self.models[origin]

    # ---------------------------------------------------------------------------------------- state machines

    def _check_delivery(
        self, process: Process, disk_model: DiskModel, effect: Committed | Stored | Restored
    ) -> None:
        """Check that the state machine receives only committed, locally durable entries, in order
        (COMMIT-3).
        """
        assert not isinstance(effect, Stored), "the process must load stored entries first"
        model = process.model
        assert model is not None
        if isinstance(effect, Restored):
            process.delivered_index = int(effect.snapshot.last_included_index)
            if disk_model.chain.covered < process.delivered_index:
                raise Violation("applied is durable", f"snapshot {process.delivered_index} of {process.server}")
            return
        if effect.first_index != process.delivered_index + 1 or not effect.entries:
            text = f"{process.server} gets {effect.first_index}, after {process.delivered_index}"
            raise Violation("applied in order", text)
        for index, entry in enumerate(effect.entries, effect.first_index):
            if index > len(model.committed) or model.committed[index - 1].entry != entry:
                raise Violation("state machine safety", f"{process.server} applies a wrong entry at {index}")
        process.delivered_index += len(effect.entries)
        if disk_model.chain.last < process.delivered_index:
            raise Violation(
                "applied is durable", f"{process.server} applies {process.delivered_index} before it is durable"
            )
        self.clients.on_delivered(process, effect)

    def applied(self, process: Process) -> None:
        """Check that all state machines have the same state at the same log index."""
        model = process.model
        machine = process.machine
        if model is None:
            return
        state = (machine.commands, machine.digest)
        if model.states.setdefault(machine.applied, state) != state:
            text = f"{process.server} at {machine.applied}: {state}, not {model.states[machine.applied]}"
            raise Violation("equal states at equal indexes", text)


def _covered(recovered: Recovered) -> int:
    return int(recovered.snapshot.last_included_index) if recovered.snapshot is not None else 0
