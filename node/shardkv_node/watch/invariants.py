"""`HistoryChecker`: asserts that the history of a served shard agrees with its rows. For tests."""

from shardkv.wire import watch
from shardkv.wire.watch import Change
from shardkv_node.engine.writes.history import ORDER, History
from shardkv_node.engine.writes.history_rows import change_key, decode_change_row


class HistoryChecker:
    """Follows one shard through one period. Give it a `History` of its own, so that it shares no cache."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._position = history.position()
        """The head at the last check."""

    def check_invariants(self, *, is_recorded: bool) -> None:
        """Check the change rows since the last call. Raises StorageError.

        `is_recorded`: whether the engine records the writes of the shard.
        Requires: it is called after each callback that changes the history, since the next one may trim it.
        """
        history = self._history
        ranges = history.ranges()
        assert is_recorded or not ranges.entries, f"shard {history.shard} writes unrecorded (W2)"
        if not ranges.entries:  # one callback may have recorded a change, ended the last range, and trimmed the chain
            self._position = history.position()
        last_changes = {change[1]: change for change in self._new_changes()}
        for key, change in last_changes.items():
            if ranges.has(key):  # otherwise it may have been written since
                self._check_change(change)

    def _new_changes(self) -> list[Change]:
        """Follow the chain from the last head to the present one."""
        history, shard = self._history, self._history.shard
        start, head = self._position, history.position()
        self._position = head
        if start is None:
            return []
        assert head is not None, f"shard {shard} has lost its head"
        version = start[1]
        changes: list[Change] = []
        while version != head[1]:
            stored = history.get(change_key(shard, version, shard))
            assert stored is not None, f"the chain of shard {shard} does not lead to its head (W4)"
            row = decode_change_row(stored)
            assert row.next_version > version, f"the chain of shard {shard} goes back (W4)"
            changes += row.changes
            version = row.next_version
        order = [*map(ORDER, changes)]
        assert order == sorted({*order}), f"shard {shard} has changes twice, or out of order (W1)"
        assert all(start[1] < each < version for each, _ in order), f"a change of shard {shard} is misplaced (W1)"
        return changes

    def _check_change(self, change: Change) -> None:
        """Compare the last change of a key with its row and its timer."""
        version, key, kind, expiry_ms, value = change
        row = self._history.tablet.get_row(key)
        if row is None:
            assert kind != watch.PUT or expiry_ms, f"the history has a put of {key!r}, which does not exist (W1)"
        else:
            assert kind == watch.PUT, f"the history has an end of {key!r}, which exists (W11)"
            assert row == (value, version, expiry_ms), f"the history has another put of {key!r} than its row (W1)"
        if expiry_ms or kind != watch.PUT:  # a put without a TTL leaves an old timer to its review
            assert self._history.timer(key) == expiry_ms, f"{key!r} has a wrong timer (W11)"
