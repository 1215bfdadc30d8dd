"""One crowd on a healthy cluster, or one ledger under a fault. No call may fail, and the nodes are checked."""

import asyncio

from shardkv.client.core.direct import CALLS_BEFORE_DIRECT
from shardkv.transport.serving import frame_connection
from shardkv.transport.serving.admission import open_requests
from shardkv_node.writes import write_queue
from tests.simulation.checks.node_checks import NodeChecks
from tests.simulation.story import Story
from tests.simulation.workloads.crowds import Crowds
from tests.simulation.workloads.load import Load
from tests.simulation.workloads.programs import Program
from tests.simulation.world import network, scheduler
from tests.simulation.world.cluster import Shape
from tests.simulation.world.redis_connection import RedisConnection


def _checked_story(**shape):
    story = Story(Shape(**{"replicas": 1, "shards": 3} | shape))
    story.cluster.progress.is_checked = True
    NodeChecks(story.cluster)
    return story


def _gather(name, *, clients=({"is_blocking": False},), shape=None, **options):
    story = _checked_story(**shape or {})
    story.clients.stop()
    scheduler.run(1)  # until the shards count as steady

    async def run():
        programs = [Program(**each) for each in clients]
        for _ in range(CALLS_BEFORE_DIRECT + 5):
            await asyncio.gather(*(each.start(each.db.get(b"warm")) for each in programs))
        await Crowds(story, programs).run(name, **options)

    story.wait(scheduler.Loop("crowd").create_task(run()).done, seconds=60)
    return story


def transaction_counts_keys_that_expire():
    return _gather("count_expiring_keys")


def redis_commands_read_keys_that_expire():
    """The network is so slow that a key expires during each round trip."""
    return _gather("count_expiring_keys", shape={"latency_s": 0.04}, number=600, think_s=0)


def threads_with_two_connections_book_seats():
    return _gather("book_seats", clients=[{"is_blocking": True, "connections_max": 2}])


def seats_are_booked_between_scheduled_syncs():
    """A commit must not wait for the sync that `interval` has scheduled."""
    return _gather("book_seats", shape={"durability": "interval", "engine": {"sync_interval_ms": 3000}})


def scans_beside_transactions_on_keys_with_a_far_ttl():
    return _gather("scan_beside_transactions", callers=30, shape={"sync_s": 0.01})


def more_callers_than_places_take_one_key():
    return _gather("overfill_on_one_key")


def more_callers_than_places_write_their_own_keys():
    return _gather("overfill_on_distinct_keys")


def redis_pipelines_change_the_same_keys():
    connections = [RedisConnection(["router-1"]) for _ in range(48)]
    return _gather("send_pipelines", connections=connections, shape={"sync_s": 0.005})


def worker_takes_its_lock_again_at_once():
    """It reaches the node directly, and the waiter through a router."""
    clients = [{"is_blocking": False, "direct": direct} for direct in (True, False)]
    return _gather("share_a_lock", clients=clients, waiters=1)


def _put_beside_bulk_writers(*, direct, replicas):
    """The limits are scaled down, so that the writers fill many groups."""
    open_requests.BULK_BYTES, frame_connection.ROWS_PER_TURN = 1000, 1
    write_queue.GROUP_BYTES, write_queue.SHARED_GROUP_BYTES = 1500, 700
    clients, shape = (
        [{"is_blocking": False, "direct": direct}],
        {"replicas": replicas, "sync_s": 0.02},
    )
    return _gather("put_beside_bulk_writers", clients=clients, shape=shape, puts=21, direct=direct)


def put_beside_bulk_writers_on_replicas():
    return _put_beside_bulk_writers(direct=True, replicas=3)


def put_beside_bulk_writers_through_a_router():
    return _put_beside_bulk_writers(direct=False, replicas=1)


def _keep_a_ledger(story):
    story.load = Load(story, ledgers=["async"], crowds=[], pause_s=0.01, has_ttls=True)
    scheduler.run(1.5)
    return story


def replies_are_lost():
    story = _checked_story()
    story.cluster.progress.on_trouble()
    network.lost_replies.update(dict.fromkeys(story.cluster.nodes, 0.2))
    _keep_a_ledger(story)
    network.lost_replies.clear()
    return story


def ledger_on_single_copies():
    return _keep_a_ledger(_checked_story())


def ledger_on_three_replicas():
    return _keep_a_ledger(_checked_story(replicas=3))
