"""Models the state that a log produces in `$kv` and the store (spec/launch.md, spec/replicas.md)."""

from functools import lru_cache
from typing import Any

from conformance.model.basics import Log, Violation, require_equal
from conformance.wire.batch import Batch, Command, Store, is_batch, join_snapshot, split_snapshot
from conformance.wire.msgpack_reader import PackedError
from conformance.wire.value import pack, value_in


@lru_cache(maxsize=512)
def read_command(data: bytes) -> Any:
    """Decode the data of a command entry into a store `Batch` or a `$kv` command.

    Raises:
        Violation: The data is neither (KV-4).
    """
    try:
        return Batch.decode(data) if is_batch(data) else value_in(Command.split(data).value)
    except (ValueError, PackedError) as error:
        raise Violation("KV-4", "a command that every member can read", got=str(error)) from None


class StateMachine:
    """The state of the `$kv` dictionary and the replicated store after applying a whole log."""

    def __init__(self, log: Log) -> None:
        self.values: dict[str, Any] = {}
        self.store = Store()
        self.result: object = None
        """The result of the last `$kv` command in the log."""
        for entry in log:
            if entry.kind != "command":  # COMMIT-3
                continue
            command = read_command(entry.data)
            if isinstance(command, Batch):
                self.store.apply(command)
            else:
                self.result = self._execute(command)

    def _execute(self, command: Any) -> object:
        """Apply a `$kv` command and return its result (KV-6).

        Commands that fail, such as incrementing a string, are not modeled, because no step generates them.
        """
        result: object = None
        match command:
            case {"op": "get", "key": str(key)}:
                result = self.values.get(key)
            case {"op": "put", "key": str(key), "value": value}:
                self.values[key] = value
            case {"op": "incr", "key": str(key), "value": int(value)}:
                result = self.values[key] = self.values.get(key, 0) + value
            case {"op": "append", "key": str(key), "value": str(value)}:
                self.values[key] = self.values.get(key, "") + value
                result = len(self.values[key])
            case {"op": "delete", "key": str(key)}:
                result = self.values.pop(key, None) is not None
            case _:
                pass  # KV-4: any other value changes nothing
        return result

    def dictionary(self) -> bytes:
        """Return the serialized state of `$kv`, which is a list of key-value pairs sorted by key (KV-5)."""
        return pack([[key, self.values[key]] for key in sorted(self.values)])

    def snapshot(self) -> bytes:
        """Return the snapshot data that a correct node would produce for this state (REQUEST-5)."""
        return join_snapshot(self.store.state(), self.dictionary())

    def check_snapshot(self, data: bytes) -> None:
        """Raise `Violation` unless `data`, a snapshot from the node, decodes to this state."""
        try:
            store, dictionary = split_snapshot(data)
        except ValueError as error:
            raise Violation("REQUEST-5", "a snapshot that can be read", got=str(error)) from None
        require_equal(store, self.store.state(), "REPLICA-3", "the store in its snapshot")
        if dictionary is None:  # `$kv` has never got a command
            dictionary = pack([])
        require_equal(
            dictionary, self.dictionary(), "KV-5", "$kv in its snapshot", observed="wrong state in a snapshot"
        )
