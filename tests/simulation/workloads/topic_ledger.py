"""`TopicLedger`: a caller that has a topic to itself, and knows each message and each error that it must read."""

from collections import deque
from itertools import count

from shardkv import InvalidArgument, MessagesMissed, UnsupportedFormat
from shardkv.topics.format import key_of
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.queue_rounds import result_of, unwrapped
from tests.simulation.workloads.rows import require
from tests.simulation.workloads.solo import Solo, equal
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng


class TopicLedger(Solo):
    calls_max = 12

    def __init__(self, story):
        super().__init__(story)
        self._numbers = count()

    def calls(self):
        return [self._read_a_burst] * 2

    def start_over(self):
        """Each call has a topic of its own."""

    check_everything = start_over

    async def _read_a_burst(self):
        db, name, started_at = unwrapped(self.db), f"solo.{next(self._numbers)}", scheduler.peek()
        subscription = await result_of(db.topic(name, codec="json").subscribe())
        try:
            expected = deque()
            for _ in range(rng.choice([1, 4])):
                expected += await self._publish(db, name)
            while expected and scheduler.peek() < started_at + TIMEOUT_S:
                found = await self._poll(subscription, rng.choice([None, None, 1, 3]))
                due = [expected.popleft() for _ in found[: len(expected)]]
                equal(found, due, "What a subscriber reads")
            require(not expected or not self.cluster.progress.is_calm(started_at), f"{expected} never arrive.")
        except MessagesMissed:
            is_short_of_room = self.story.watchers and self.story.watchers.history_is_small
            has_new_kind = self.cluster.history.has_changed_kind(db.keyspace, since=started_at)
            require(
                has_new_kind or is_short_of_room or not self.cluster.progress.is_calm(started_at),
                "Messages are missed.",
            )
        finally:
            await result_of(subscription.close())

    async def _publish(self, db, name):
        """Returns what the subscriber must read: numbers, and the class of an error for each thing that is none."""
        if rng.random() < 0.15:
            await result_of(db.put(key_of(name.encode()), b"no publication", ttl=1))
            return [UnsupportedFormat]
        items = [next(self._numbers) if rng.random() < 0.7 else InvalidArgument for _ in range(rng.choice([1, 6]))]
        await result_of(db.topic(name).publish_many([b"{" if each is InvalidArgument else each for each in items]))
        return items

    async def _poll(self, subscription, limit):
        try:
            messages = await result_of(subscription.poll(1, limit=limit))
        except (InvalidArgument, UnsupportedFormat) as error:
            return [type(error)]
        require(len(messages) <= (limit or len(messages)), f"A poll with the limit {limit} returns {messages}.")
        return [message.payload for message in messages]
