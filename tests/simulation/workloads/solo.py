"""`Solo`: the base of callers that have something to themselves, and so compare each result with an exact model."""

import asyncio
import inspect
from contextlib import contextmanager

from shardkv import Admin, errors
from tests.simulation.workloads.clients import TRANSACTION_FAILURES
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.rows import Mismatch
from tests.simulation.world import scheduler
from tests.simulation.world.cluster import ROUTERS
from tests.simulation.world.scheduler import note, rng


class Solo:
    """A subclass has `calls`, `start_over` and `check_everything`. They raise Mismatch for a wrong result.

    After a call has failed, the model no longer knows the state, so the caller starts over. No data may be lost.
    """

    forms = (True, False)
    """For each client that it uses in turn: whether it is the blocking one."""
    calls_max = 0
    """How many calls it makes, even if that outlasts the faults. With replicas, which cost more, it makes half."""

    def __init__(self, story):
        self.story, self.cluster = story, story.cluster
        self.program = self.db = None
        self.is_known = False
        """Whether the model knows the state."""

    def connect(self, *, is_blocking):
        self.program = Program(is_blocking=is_blocking, timeout=TIMEOUT_S)
        self.db = self.program.db

    async def run(self, length_s):
        total = self.calls_max // (2 if self.cluster.shape.replicas > 1 else 1) // len(self.forms)
        for is_blocking in rng.sample(self.forms, len(self.forms)):
            if self.program:
                await self.read_everything()
                self.is_known = False
            self.connect(is_blocking=is_blocking)
            await self.program.start(self._run(total, length_s / len(self.forms)))

    async def _run(self, total, length_s):
        calls, deck, started_at = self.calls(), [], scheduler.peek()
        calls += rng.sample(calls, 2)  # each seed has its favorites
        for number in range(total):
            await asyncio.sleep(max(0, started_at + length_s * number / total - scheduler.peek()))
            if scheduler.findings or not (self.is_known or self.start_over):
                return
            if self.is_known:
                deck = deck or rng.sample(calls, len(calls))
                await self.attempt(deck.pop())
            else:
                self.is_known = True
                await self.attempt(self.start_over)

    async def read_everything(self):
        if self.is_known:
            await self.program.start(self.attempt(self.check_everything))

    async def attempt(self, call):
        what = f"{type(self).__name__}.{call.__name__}"

        async def checked():
            note(f"CALL {what}")
            try:
                result = call()
                if inspect.isawaitable(result):
                    await result
            except Mismatch as error:
                self.on_mismatch(f"A wrong result in {what}: {error}", error.keys)
            except errors.ConditionFailed as error:
                scheduler.found(f"A refusal without a reason in {what}: {error!r}")
            except errors.ShardKVError:
                self.is_known = False
                raise

        await self.story.clients.attempt(checked(), what=what, **self.excuses())
        self.cluster.history.checked_calls += 1

    def on_mismatch(self, finding, keys):
        scheduler.found(finding)

    def clean_up(self):
        """Undo what would disturb the last checks of the story. Runs in the story."""

    def excuses(self):
        """Return the arguments of `Clients.attempt` that say when a call may fail."""
        return {}


class OperatingSolo(Solo):
    """Runs blocking code with an `Admin`, in a keyspace of its own, which the operator moves, splits and merges.

    It ends at its first failure, since the writes of that call may still arrive.
    """

    keyspace = ""
    forms = (True,)
    start_over = None

    def __init__(self, story, **options):
        """`options`: of `create_keyspace`."""
        super().__init__(story)
        drawn = {"shards": rng.choice([1, 2, 3]), "partition": rng.choice(["hash", "range"])}
        drawn |= {"shards": 1} if drawn["partition"] == "range" else {}
        story.admin.create_keyspace(self.keyspace, replicas=story.cluster.shape.replicas, **drawn | options)
        story.operations.keyspaces.append(self.keyspace)
        self.admin = Admin(ROUTERS, timeout=TIMEOUT_S)
        self.is_known = True

    def connect(self, *, is_blocking):
        self.program = Program(is_blocking=is_blocking, keyspace=self.keyspace, timeout=TIMEOUT_S)
        self.db = self.program.db._target

    def excuses(self):
        return {"since": scheduler.START_S, "expected": (*TRANSACTION_FAILURES, errors.RoutingError)}


@contextmanager
def refused(error_type, text, *, is_due=True):
    """Require that the block raises this error, or without `is_due`, that it does not. Gives a list for the error."""
    caught = []
    try:
        yield caught
    except error_type as error:
        if not is_due:
            raise Mismatch(f"{text} is refused without a reason: {error!r}") from None
        caught.append(error)
    else:
        if is_due:
            raise Mismatch(f"{text} does not raise {error_type.__name__}.")


def equal(found, expected, text):
    if found != expected:
        raise Mismatch(f"{text} is {found!r:.600}, not {expected!r:.600}.")
