"""Runs index methods on stored actors, outside any transaction."""

from collections.abc import Sequence
from functools import partial

from casty.errors import StorageError
from casty.replicated.execution.actor_state import ActorState
from casty.replicated.execution.context import ActorContext
from casty.replicated.execution.executor import Executor, InspectionTimeoutError
from casty.replicated.execution.index_entries import (
    DeclaredIndex,
    InvalidIndexError,
    compute_entries,
    describe_without_values,
)
from casty.replicated.execution.invocation import Invocation
from casty.replicated.execution.transaction import UnreadableError
from casty.replicated.indexes.plan import BuildError, EntriesOrError
from casty.replicated.store import keys as store_keys
from casty.replicated.store.pending import View
from casty.replicated.store.state_machine import REVISION_BYTES
from casty.replicated.upgrades.scanner import StoreScanner

_REMEDY = "deploy a fix, or repair the actor with `casty actors set` or `casty actors delete`"
_UNREADABLE = BuildError("this version cannot read its state", _REMEDY)


class Evaluator:
    """Computes a stored actor's index entries, with protection against index methods that hang or crash.

    An index build retries a failed actor every second. A method that has twice hung or crashed the process is
    therefore not run again until the actor or the application changes.
    """

    def __init__(self, executor: Executor, scanner: StoreScanner) -> None:
        self._executor = executor
        self._scanner = scanner
        self._hung: dict[bytes, tuple[int, BuildError]] = {}
        """The input hash and the error of the last call that hung or crashed, by the index's state key."""

    def evaluate(self, view: View, address: str, indexes: Sequence[DeclaredIndex]) -> list[EntriesOrError]:
        """Load the stored actor at `address` once, and return its entries or an error for each of `indexes`."""
        record = view.data.get(store_keys.actor_key(address)) or b""
        if not any(self._has_hung(each, record) for each in indexes):
            outcomes = self._run(view, address, record, indexes)
            if not isinstance(outcomes, BuildError):
                return outcomes
        # Trying each index again finds the method that is at fault, and tolerates one stall of the machine.
        return [self._evaluate_alone(view, address, record, each) for each in indexes]

    def _input_hash(self, record: bytes) -> int:
        """Return a hash of the stored actor's revision and of the application's fingerprint.

        An index method that has hung is not called again until this hash changes.
        """
        return self._scanner.crash_marker(store_keys.version_of(record))

    def _has_hung(self, declared: DeclaredIndex, record: bytes) -> bool:
        """Return whether an index method has already hung or crashed on this revision of the actor."""
        hung = self._hung.get(declared.keys.state)
        return hung is not None and hung[0] == self._input_hash(record)

    def _evaluate_alone(
        self, view: View, address: str, record: bytes, declared: DeclaredIndex
    ) -> EntriesOrError:
        """Compute an actor's entries for one index, and remember the error if its method hangs or crashes."""
        if not self._has_hung(declared, record):
            outcomes = self._run(view, address, record, [declared])
            if not isinstance(outcomes, BuildError):
                return outcomes[0]
            self._hung[declared.keys.state] = self._input_hash(record), outcomes
        return self._hung[declared.keys.state][1]

    def _run(
        self, view: View, address: str, record: bytes, indexes: Sequence[DeclaredIndex]
    ) -> list[EntriesOrError] | BuildError:
        """Call the index methods on one stored actor, with a time limit and detection of repeated crashes.

        Return one result for each index. If the methods exceed the time limit or are known to crash the
        process, the culprit is unknown, so return a single `BuildError` for all of them.
        """
        scanner = self._scanner
        names = b"".join([each.keys.prefix for each in indexes])
        marker = scanner.crash_marker(names + address.encode() + record[REVISION_BYTES:])
        if scanner.is_fatal(marker):
            return BuildError("computing its entries has crashed this process twice", _REMEDY)
        scanner.set_running(marker)
        try:
            return self._executor.inspect(view, address, partial(_compute_all, indexes))
        except InspectionTimeoutError as error:
            return BuildError(f"computing its entries {error}", _REMEDY)
        except StorageError:  # a damaged block, which has already stopped the node
            raise
        except BaseException as error:  # the user's code may raise anything
            build_error = BuildError(f"computing its entries raised {describe_without_values(error)}", _REMEDY)
            return [build_error for _ in indexes]
        finally:
            scanner.set_running(0)


def _compute_all(indexes: Sequence[DeclaredIndex], invocation: Invocation) -> list[EntriesOrError]:
    """Load the actor that `invocation` addresses, and return its entries or an error for each of `indexes`."""
    environment = invocation.environment
    transaction = invocation.transaction
    state = ActorState(invocation, environment.classes[invocation.name])
    try:
        actor = state.load(ActorContext(invocation))
    except UnreadableError:
        return [_UNREADABLE] * len(indexes)
    invocation.end()  # as in a transaction, the methods cannot use the context
    outcomes: list[EntriesOrError] = []
    for declared in indexes:
        outcome: EntriesOrError
        try:
            outcome = compute_entries(declared, actor, invocation.key, environment.states)
        except InvalidIndexError as error:
            outcome = BuildError(str(error), _REMEDY)
        except UnreadableError:
            outcome = _UNREADABLE
        if transaction.unreadable is not None:  # the method may have caught the error
            outcome = _UNREADABLE
            transaction.unreadable = None
        outcomes.append(outcome)
    state.tables.clear()
    return outcomes
