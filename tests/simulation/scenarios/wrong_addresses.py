"""One address of a client leads to another cluster."""

from shardkv import AsyncClient, Client, errors
from shardkv.transport.serving.server import Server
from shardkv.wire.hello import Identity
from tests.simulation.stage import Stage
from tests.simulation.story import expect
from tests.simulation.workloads.operations import attempt
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import rng

ADDRESSES = ["router-1:1", "stranger:1"]


class _Stranger:
    """The service of the other cluster's router."""

    def handle(self, batch):
        for opened in batch:
            connection, request = opened.connection, opened.request
            connection.fail(request.id, errors.InvalidArgument("The other cluster has got a request."))

    def on_closed(self, connection):
        pass


def clients_wait_for_their_router_beside_another_cluster():
    s = Stage()
    program = scheduler.Loop("program")
    stranger = scheduler.Loop("stranger")

    def finish(loop, coroutine):
        task = loop.create_task(coroutine)
        s.story.wait(task.done, 40)
        return task.result()

    async def listen():
        server = Server(_Stranger(), me=lambda: Identity("router", "router-1", "another"), serves_all_accounts=True)
        await server.listen("stranger", 1)
        return server

    async_db = AsyncClient(ADDRESSES, timeout=20, direct=False)
    with Client(ADDRESSES, timeout=20, direct=False) as db:
        calls = [lambda: db.incr(s.a), lambda: finish(program, async_db.incr(s.a))]
        for call in calls:
            call()
        server = finish(stranger, listen())
        for call in calls:
            s.faults.kill("router-1", rng.uniform(1, 5))
            error = attempt(call)
            expect(error is None, f"A client strays: {error!r}")
        expect(db.get(s.a) == b"4", "A write is missing.")
    finish(program, async_db.close())
    finish(stranger, server.drain(grace_s=0))
    return s.end()
