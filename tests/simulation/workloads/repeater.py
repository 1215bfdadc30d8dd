"""`Repeater`: a caller that keeps sending its old writes again, through flushes, failovers, moves, splits and merges.

A client repeats a write only if its reply is lost, and then at once. But a write id must hold for a day. So each repeat
must get the first result, an earlier write of its session must be refused, and neither may change a key.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count

from msgspec.structs import replace

from shardkv import errors
from shardkv.transport.channel import Channel
from shardkv.wire.checks import DELETE, INCR, POP, PUT
from shardkv.wire.frames import WANT_EXISTED, WANT_VERSIONS, Read, Refused, Write
from shardkv.wire.hello import Identity
from tests.simulation.workloads.clients import FAILURES
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

KEYS = [b"%c-repeated" % letter for letter in b"19dhjprw"]
"""They lie in all parts of a range keyspace."""
SESSIONS = 8
DEADLINE_MS = 600_000
"""Longer than a story, since a node keeps the value of a pop only until its deadline."""
TIMEOUT_S = 2
OUTCOMES = (errors.ConditionFailed, errors.InvalidArgument)
"""The errors that are final. After any other, the frame is sent again."""


@dataclass
class _Session:
    id: bytes = field(default_factory=lambda: rng.randbytes(16))
    last: Write | None = None
    result: object = None
    """Of the last write."""


class Repeater:
    def __init__(self, story):
        self._cluster = story.cluster
        self._channel = Channel(["router-2:1"], me=lambda: Identity("client", "repeater"))
        self._sessions = [_Session() for _ in range(SESSIONS)]
        self._values = dict.fromkeys(KEYS)
        self._numbers = count(10**12, 2)
        """For writes and values. The odd ones are left for writes that were overtaken."""
        self._turn = asyncio.Lock()
        self._started_at = scheduler.peek()

    async def run(self, is_over):
        """The first sessions write often. The records of the last ones get old."""
        self._channel.start()
        async with self._turn:
            for session in self._sessions:
                await self._write(session)
            while not is_over():
                for _ in range(3):
                    await self._write(min(rng.choices(self._sessions, k=2), key=self._sessions.index))
                    await asyncio.sleep(rng.uniform(0, 0.3))
                await self._repeat_all()

    async def read_everything(self):
        async with self._turn:
            await self._repeat_all()

    # New writes

    async def _write(self, session):
        """It may arrive in parts, or twice at once."""
        frame = self._draw_write(session)
        if len(frame.keys) > 1 and rng.random() < 0.4:
            half = len(frame.keys) // 2
            await self._send(replace(frame, keys=frame.keys[:half], values=frame.values[:half]))
        replies = await asyncio.gather(*(self._send(frame) for _ in range(rng.choice([1, 1, 2]))))
        session.last = frame
        session.result = _result_of(replies[0], frame)
        self._expect(_result_of(replies[-1], frame) == session.result, f"Two copies of {frame} got {replies}.")
        self._apply(frame, replies[0])

    def _draw_write(self, session):
        kind = rng.choice([PUT, PUT, PUT, DELETE, INCR, POP])
        is_conditional = kind == PUT and rng.random() < 0.3
        keys = rng.sample(KEYS, 1 if is_conditional or kind in (INCR, POP) else rng.choice([1, 3, 6]))
        number = next(self._numbers)
        value = {PUT: b"%d" % number, INCR: b"1"}.get(kind, b"")
        return Write(
            id=0,
            clock=0,
            ctx=0,
            deadline_ms=DEADLINE_MS,
            sessions=session.id,
            numbers=number,
            kinds=kind,
            keys=keys,
            values=[value] * len(keys),
            want=WANT_VERSIONS | rng.choice([0, WANT_EXISTED]),
            again=is_conditional,  # only then does a node record a refusal
            expected=[0] if is_conditional else None,
        )

    def _apply(self, frame, reply):
        """Check the first result of a write, and apply it to the model."""
        before = [self._values[key] for key in frame.keys]
        finding = f"{frame} got {reply!r}, but its keys had {before}."
        if frame.expected and before != [None]:
            self._expect(isinstance(reply, errors.ConditionFailed), finding)
        elif isinstance(reply, Exception):
            self._expect(False, finding)
        else:
            after = frame.values[0] or None
            if frame.kinds == INCR:
                after = b"%d" % (int(before[0] or 0) + 1)
                self._expect(reply.sums == [int(after)], finding)
            if frame.kinds == POP:
                self._expect(reply.values == before, finding)
            if frame.want & WANT_EXISTED:
                self._expect(reply.existed == bytes(value is not None for value in before), finding)
            self._values.update(dict.fromkeys(frame.keys, after))

    # Old writes

    async def _repeat_all(self):
        await asyncio.gather(*map(self._repeat, self._sessions))
        reply = await self._send(Read(id=0, clock=0, ctx=0, deadline_ms=DEADLINE_MS, keys=KEYS))
        self._expect(reply.values == [*self._values.values()], f"Repeats have made {reply.values} of {self._values}.")

    async def _repeat(self, session):
        """Without `again`, it is a first copy that was slow."""
        frame = replace(session.last, again=rng.random() < 0.5)
        if rng.random() < 0.25:
            values = [b"0"] * len(frame.keys)
            overtaken = replace(frame, numbers=frame.numbers - 1, kinds=PUT, values=values, expected=None)
            reply = await self._send(overtaken)
            self._expect(isinstance(reply, errors.InvalidArgument), f"The overtaken {overtaken} got {reply!r}.")
        else:
            result = _result_of(await self._send(frame), frame)
            self._expect(result == session.result, f"A repeat of {frame} got {result}, not {session.result}.")

    # Frames

    async def _send(self, frame):
        """Send a frame until it has an outcome. Returns the reply, or the error."""
        while True:
            sent_at, reply = scheduler.peek(), await send_once(self._channel, frame)
            if not isinstance(reply, Exception) or isinstance(reply, OUTCOMES):
                return reply
            is_expected = isinstance(reply, (*FAILURES, errors.RoutingError))
            if not is_expected and not self._cluster.is_io_error(reply, since=sent_at):
                scheduler.found(f"A write id does not hold: {frame} got {reply!r}.")
            if isinstance(frame, Write):
                frame = replace(frame, again=True)
            await asyncio.sleep(0.05)

    def _expect(self, condition, finding):
        self._cluster.history.checked_calls += 1
        if not condition:
            self._cluster.history.suspect(f"A write id does not hold: {finding}", since=self._started_at, keys=KEYS)


async def send_once(channel, frame):
    """Returns the reply, or the error."""
    future = scheduler.current().create_future()
    reply = errors.OutcomeUnknown("There was no reply.")
    try:
        channel.send(frame, lambda reply: future.done() or future.set_result(reply))
    except errors.UnavailableError:
        return errors.ShardUnavailable("A client would wait for its connection.")
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            reply = await future
    if isinstance(reply, Refused):
        return reply.error()
    problems = [problem.error() for problem in getattr(reply, "problems", ())]
    return min(problems, key=lambda error: isinstance(error, OUTCOMES), default=reply)


def _result_of(reply, frame):
    """Return all that a reply says about a write, in one form."""
    if isinstance(reply, Exception):
        return reply.code
    versions = [reply.versions] * len(frame.keys) if isinstance(reply.versions, int) else [*reply.versions]
    existed = reply.existed if frame.want & WANT_EXISTED else None
    return versions, existed, {INCR: reply.sums, POP: reply.values}.get(frame.kinds)
