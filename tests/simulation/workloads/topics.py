"""`TopicUsers`: publishers and subscribers, and the checks that no message is lost silently, repeated or reordered.

A payload is a number. A subscriber notes *stretches*: the messages from its start, or from a gap that it was told of,
up to the next gap. Within a stretch, it must miss nothing.
"""

import asyncio
import inspect
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import combinations, count
from math import inf

from shardkv import MessagesMissed, OutcomeUnknown, ShardKVError, TopicMessage
from shardkv.topics.format import span_of_prefix
from tests.simulation.workloads.clients import FAILURES
from tests.simulation.workloads.programs import Program
from tests.simulation.world import scheduler
from tests.simulation.world.redis_connection import RedisConnection, checked
from tests.simulation.world.scheduler import note, rng

NAMES = ["n.1", "n.2", "other"]
SELECTIONS = [
    (NAMES, NAMES, {}),
    (["n.1"], ["n.1"], {}),
    (["n.1", "n.2"], ["n.2"], {"prefix": "n."}),
    (NAMES, ["other"], {"pattern": "n.?"}),
]
"""The topics that a subscriber must get, and the arguments of `subscribe`."""
LAST = -1
"""The payload that ends each topic, on a ready cluster."""


async def _result(call):
    """Lets the same code use the blocking and the asyncio classes."""
    return await call if inspect.isawaitable(call) else call


@dataclass
class _Publication:
    topic: str
    started_at: float
    acknowledged_at: float = inf
    is_refused: bool = False


@dataclass
class _Stretch:
    topics: list
    asked_at: float
    """No message from before may arrive."""
    started_at: float
    """No message from afterwards may be skipped."""
    numbers: dict = field(default_factory=lambda: {name: [] for name in NAMES})


class _RedisSubscription:
    """A Redis connection with the interface of a subscription. After a gap, it is closed."""

    def __init__(self):
        self._connection = RedisConnection()

    async def start(self, topics):
        try:
            if len(topics) == 1:
                pipeline = [("SUBSCRIBE", f"unused{number}") for number in range(rng.choice([0, 2]))]
                list(map(checked, await self._connection.pipeline([*pipeline, ("SUBSCRIBE", *topics)])))
            else:
                await self._connection.call("PSUBSCRIBE", "[no][.t]*" if topics == NAMES else "n.?")
        except ShardKVError:
            self.close()
            raise
        return self

    async def poll(self, wait, limit):
        push = await self._connection.read_push(wait)
        if push is None:
            self._connection.send("PING")  # or it would never notice a machine that has lost power
        return [TopicMessage(push[-2].decode(), int(push[-1]))] if push and push[0] != b"pong" else []

    def close(self):
        self._connection.close()


class TopicUsers:
    def __init__(self, story, is_over, *, timeout_s, pause_s):
        self._story = story
        self._is_over = is_over
        self._timeout_s = timeout_s
        self._pause_s = pause_s
        self._started_at = scheduler.peek()
        self._numbers = count()
        self._published = {}
        self._stretches = []
        self._is_checked = False
        self.gaps = 0
        self._publishers = [scheduler.Loop(f"publisher-{at}").create_task(self._run(self._publish)) for at in (0, 1)]
        self._subscribers = [
            scheduler.Loop(f"subscriber-{at}").create_task(self._run(self._subscribe, at)) for at in range(3)
        ]
        redis = scheduler.Loop("redis-topics")
        self._publishers.append(redis.create_task(self._publish(RedisConnection())))
        self._subscribers += [redis.create_task(self._subscribe(None, at)) for at in range(3)]

    def _expect(self, condition, finding):
        history = self._story.cluster.history
        history.checked_calls += 1
        if not condition:
            history.suspect(finding, since=self._started_at, prefixes=[span_of_prefix(b"")[0]])

    async def _run(self, work, *arguments):
        program = Program(is_blocking=rng.random() < 0.5, timeout=self._timeout_s)
        await program.start(work(getattr(program.db, "_target", program.db), *arguments))

    async def _publish(self, db):
        while not self._is_over():
            await self._story.clients.attempt(self._publish_some(db), what="a publish")
            await asyncio.sleep(rng.expovariate(1 / self._pause_s))

    async def _publish_some(self, db):
        numbers = [next(self._numbers) for _ in range(rng.choice([1, 1, 4]))]
        publication = _Publication(rng.choice(NAMES), scheduler.peek())
        self._published |= dict.fromkeys(numbers, publication)
        try:
            if isinstance(db, RedisConnection):
                replies = await db.pipeline([("PUBLISH", publication.topic, number) for number in numbers])
                list(map(checked, replies))
            else:
                await _result(db.topic(publication.topic).publish_many(numbers))
        except ShardKVError as error:
            is_one_write = len(numbers) == 1 or not isinstance(db, RedisConnection)
            publication.is_refused = is_one_write and not isinstance(error, OutcomeUnknown)
            raise
        publication.acknowledged_at = scheduler.peek()

    async def _subscribe(self, db, place):
        """The first subscriber stays, and has all topics. The others come and go. `db` None: as a Redis client."""
        while not self._is_over():
            topics, names, options = rng.choice(SELECTIONS) if place else SELECTIONS[0]
            asked_at = scheduler.peek()
            try:
                opening = _RedisSubscription().start(topics) if db is None else db.subscribe(*names, **options)
                subscription = await _result(opening)
            except FAILURES:
                await asyncio.sleep(0.2)
                continue
            with suppress(*FAILURES):  # its keyspace may be dropped, or its Redis connection closed
                await self._read(subscription, topics, asked_at, rng.expovariate(0.5) if place else inf)
            await _result(subscription.close())

    async def _read(self, subscription, topics, asked_at, seconds):
        stretch = _Stretch(topics, asked_at, scheduler.peek())
        self._stretches.append(stretch)
        leaves_at = scheduler.peek() + seconds
        unfinished = set(topics)
        while unfinished and scheduler.peek() < leaves_at and not self._is_checked:
            try:
                messages = await _result(subscription.poll(1, limit=rng.choice([None, 2])))
            except MessagesMissed:
                note("MESSAGES MISSED")
                self.gaps += 1
                stretch = _Stretch(topics, asked_at, scheduler.peek())
                self._stretches.append(stretch)
                continue
            for message in messages:
                stretch.numbers[message.topic].append(int(message.payload))  # a Redis client publishes bytes
                if message.payload == LAST:
                    unfinished.discard(message.topic)
            if rng.random() < 0.03:
                await asyncio.sleep(rng.uniform(0, 0.5))

    async def check(self):
        """Requires: `is_over` returns true, and the cluster is ready."""
        while not all(task.done() for task in self._publishers):
            await asyncio.sleep(0.05)
        db = Program(is_blocking=False, timeout=self._timeout_s).db
        give_up_at = scheduler.peek() + 30
        while not all(task.done() for task in self._subscribers) and scheduler.peek() < give_up_at:
            for name in NAMES:  # again and again, because a gap may swallow it
                await self._story.clients.attempt(db.topic(name).publish(LAST), what="the last publish")
            await asyncio.sleep(0.3)
        self._is_checked = True
        self._expect(scheduler.peek() < give_up_at, "A subscriber gets no more messages on a ready cluster.")
        for name in NAMES:
            orders = [self._check_stretch(stretch, name) for stretch in self._stretches]
            for one, other in combinations(filter(None, orders), 2):
                common = set(one) & set(other)
                is_same = [each for each in one if each in common] == [each for each in other if each in common]
                self._expect(is_same, f"Two subscribers get the topic {name} in different orders.")
        received = sum(len(numbers) for stretch in self._stretches for numbers in stretch.numbers.values())
        note(f"TOPICS with {len(self._published)} messages, {received} received, {self.gaps} gaps")

    def _check_stretch(self, stretch, name):
        """Check the messages of one topic, and return their numbers."""
        numbers = [number for number in stretch.numbers[name] if number != LAST]
        distinct = set(numbers)
        self._expect(len(distinct) == len(numbers), f"A message of {name} arrives twice.")
        self._expect(not numbers or name in stretch.topics, f"A subscriber gets the unwanted topic {name}.")
        latest_start = -inf
        for number in numbers:
            sent = self._published[number]
            self._expect(sent.topic == name and not sent.is_refused, f"Message {number} was never published there.")
            self._expect(sent.acknowledged_at >= stretch.asked_at, f"Message {number} is older than its subscription.")
            self._expect(sent.acknowledged_at >= latest_start, f"Message {number} arrives out of order.")
            latest_start = max(latest_start, sent.started_at)
        complete_until = inf if LAST in stretch.numbers[name] else latest_start
        skipped = [
            number
            for number, sent in self._published.items()
            if sent.topic == name and number not in distinct
            if stretch.started_at < sent.started_at and sent.acknowledged_at < complete_until
        ]
        self._expect(not skipped, f"A subscriber has silently missed messages of {name}: {skipped[:5]}")
        return numbers
