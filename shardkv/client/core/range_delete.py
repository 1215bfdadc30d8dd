"""The call of a `delete_range`: its steps, their retries, and the count of deleted keys."""

import os

from shardkv.client.core.calls import CallState, ClientCall
from shardkv.client.core.outcome import ConnectionLost
from shardkv.errors import OutcomeUnknown, RemoteProtocolError, RouterUnavailable, ShardKVError, from_wire
from shardkv.wire.frames import SESSION_ID_BYTES, Request
from shardkv.wire.messages import DeletePlace, DeleteRange, DeleteRangeReply, Op


class DeleteRangeCall(ClientCall):
    """A delete of the keys in [start, stop), at most `limit` of them. Each step starts where the previous one ended.

    Invariants: `deleted` is the number of deleted keys that the cluster reported, including those in errors. If the
    answer to a step is lost, a step without a limit is retried, and the keys it had already deleted are not counted; a
    step with a limit is not retried, because it could delete more keys than allowed. The lost step may still be in
    flight, so all later ones have `again`: when the call is done, every shard of the range refuses the lost one.

    After `run_one_step`, the call is DONE at the end of the next step. `is_complete` then says whether it was the last.
    """

    def __init__(self, start: bytes, stop: bytes | None, limit: int | None) -> None:
        super().__init__(Op.DELETE_RANGE, DeleteRange(start, stop, limit), DeleteRangeReply.decode)
        self.range = start, stop
        self._start = start
        self._stop = stop
        self._remaining = limit
        self._outcome_unknown = False
        """Whether the answer to a step was lost."""
        self.deleted = 0
        self._id = os.urandom(SESSION_ID_BYTES)
        self._requests = 0
        self.may_drop = False
        """Whether the servers may drop whole shards; see `DeleteRange.may_drop`."""
        self.is_complete = False
        self._pauses = False
        self._step_remaining: int | None = None
        """How many more keys may be deleted before the pause; None: any number."""
        self._place: DeletePlace | None = None

    def run_one_step(self, keys_max: int | None) -> None:
        """Make the call wait for one more step, which deletes at most `keys_max` keys, apart from lost attempts."""
        self.state = CallState.WAITING
        self._pauses = True
        self._step_remaining = keys_max
        if keys_max is not None and self._place is None:
            # Such a step does not reach every shard of a hash keyspace, so the frontier alone would never advance.
            self._place = DeletePlace()

    def request(self) -> Request:
        self._requests += 1
        limit = min((each for each in (self._remaining, self._step_remaining) if each is not None), default=None)
        self._message = DeleteRange(
            self._start, self._stop, limit, self._id, self._requests, self._outcome_unknown, self._place, self.may_drop
        )
        self._message.is_paced = limit is not None and self._remaining is None
        return super().request()

    def on_result(self, result: DeleteRangeReply) -> None:
        self._count(result.deleted)
        self.error = None
        if result.frontier is None or self._remaining == 0:
            self.is_complete = True
        elif result.frontier > self._start:
            self._start = result.frontier
        elif result.place not in (None, self._place):
            self._place = result.place
        elif self._step_remaining != 0:  # otherwise a router without places has not reached all shards
            raise RemoteProtocolError(f"A step of a delete covered nothing: it ended at {result.frontier[:40]!r}.")
        if self.is_complete or self._pauses:
            self._finish()

    def on_refusal(self, error: ShardKVError) -> None:
        self._count(error.detail.get("deleted", 0))
        self.is_complete = self._remaining == 0
        # A router does not retry a step that has a limit, since it cannot know that the call has none.
        may_retry = isinstance(error, OutcomeUnknown) and self._remaining is None and self._step_remaining is not None
        self._outcome_unknown |= may_retry
        if self.is_complete or self._step_remaining == 0:
            self._finish()
        elif may_retry:
            self.error = error
        else:
            super().on_refusal(error)

    def on_connection_lost(self, lost: ConnectionLost) -> None:
        if not lost.sent:
            super().on_connection_lost(lost)
            return
        self._outcome_unknown = True
        self.error = RouterUnavailable(lost.reason)
        if self._remaining is not None or lost.timed_out:
            self.state = CallState.FAILED

    def explained(self, error: ShardKVError) -> ShardKVError:
        """Add the number of keys deleted before the error. Returns OutcomeUnknown if there may have been more."""
        message, hint = error.message, error.hint
        if self._outcome_unknown or isinstance(error, OutcomeUnknown):
            message += f" At least {self.deleted} keys of the range were deleted."
            hint = "Call delete_range again to continue, if all keys of the range may be deleted."
        elif self.deleted:
            message += f" {self.deleted} keys of the range were deleted before that."
            hint = "Call delete_range again to continue."
        code = OutcomeUnknown.code if self._outcome_unknown else error.code
        return from_wire(code, message, {**error.detail, "deleted": self.deleted}, hint)

    def _count(self, deleted: int) -> None:
        self.deleted += deleted
        if self._remaining is not None:
            self._remaining = max(0, self._remaining - deleted)
        if self._step_remaining is not None:
            self._step_remaining = max(0, self._step_remaining - deleted)
