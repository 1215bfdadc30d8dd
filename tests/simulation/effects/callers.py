"""`Callers`: the clients of one user and keyspace, with which a story makes many calls at once."""

import asyncio

from shardkv import errors
from shardkv.client.core import direct
from tests.simulation.effects.calls import Call
from tests.simulation.workloads.ledger import TIMEOUT_S
from tests.simulation.workloads.programs import Program
from tests.simulation.workloads.rows import require
from tests.simulation.world import scheduler
from tests.simulation.world.redis_connection import RedisConnection
from tests.simulation.world.scheduler import rng

REDIS_ERRORS = {"OOM": errors.KeyspaceFull, "NOPERM": errors.AuthError, "ERR no such key": errors.ConditionFailed}
CALLS_AT_ONCE = 24
END_S = 120


class Callers:
    """`login`: the user and the password."""

    def __init__(self, keyspace, **login):
        direct.CALLS_BEFORE_DIRECT = 1  # or few of these calls would go straight to a node
        self._loop = scheduler.Loop(f"audit-{next(scheduler.serial)}")
        self._greeting = [["AUTH", *login.values()]] * bool(login) + [["SELECT", keyspace]]
        self._idle_connections = []
        self.redis_errors = REDIS_ERRORS
        self._program = self._wait(_connect(keyspace, login))

    def call(self, key, *arguments):
        return Call(self._program.db, self._redis, key, *arguments)

    def run(self, functions):
        """Return the result of each function. A denial or a lack of room is a result, and other errors are raised."""

        async def run_one(function):
            return await function()

        async def run_in_turn(function, turns):
            async with turns:
                return await self._program.start(run_one(function))

        async def run_all():
            turns = asyncio.Semaphore(CALLS_AT_ONCE)
            return await asyncio.gather(*(run_in_turn(each, turns) for each in functions), return_exceptions=True)

        results = self._wait(run_all())
        for result in results:
            if isinstance(result, Exception) and not isinstance(result, errors.KeyspaceFull | errors.AuthError):
                raise result
        return results

    def _wait(self, coroutine):
        task = self._loop.create_task(coroutine)
        require(scheduler.run(END_S, task.done), "A call never ends.")
        return task.result()

    async def _redis(self, commands):
        is_new = not self._idle_connections
        connection = RedisConnection() if is_new else self._idle_connections.pop()
        # The caller may be a thread, and the connection needs a task.
        replies = await self._loop.create_task(connection.pipeline(self._greeting * is_new + commands))
        self._idle_connections.append(connection)
        nested = replies[-1] if isinstance(replies[-1], list) else []
        for error in (each for each in replies + nested if isinstance(each, Exception)):
            kinds = [kind for code, kind in self.redis_errors.items() if code in error.message]
            raise kinds[0](error.message) if kinds else error
        return replies[-1]


async def _connect(keyspace, login):
    return Program(is_blocking=rng.random() < 0.3, keyspace=keyspace, timeout=TIMEOUT_S, **login)
