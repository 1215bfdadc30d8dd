"""Calls stay within the table of costs, and exceed it without any one accelerator."""

from contextlib import ExitStack, contextmanager
from functools import cache

import pytest

from shardkv.base import no_wait
from shardkv.client.aio.flow import windows
from tests.cluster.costs.meter import CACHE, PLACES, Setup, Site, metered_cluster
from tests.cluster.costs.table import CALLS, COLUMNS, NOTICED_BY, NOTICED_IN, PASSED_SHARE, READS, SHARED_READS, WRITES
from tests.worlds.metered_server import ACCELERATORS
from tests.worlds.waiting import until

pytestmark = pytest.mark.timeout(600)

TRIES_MAX = 10
LARGE, HOUR = 10_000, 3600
SETUPS = [
    Setup("hash", 128, ttl=HOUR, is_asyncio=True),
    Setup("hash", 2, value_bytes=LARGE),
    Setup("tags", 16, value_bytes=LARGE, ttl=HOUR, is_asyncio=True),
    Setup("range", 2, ttl=HOUR),
    Setup("range", 64, is_secure=True, is_asyncio=True),
    Setup("tags", 64, is_secure=True),
    Setup("hash", 16, replicas=3, ttl=HOUR, is_secure=True),
    Setup("tags", 4, replicas=3, is_secure=True, is_asyncio=True),
    Setup("range", 4, replicas=3, value_bytes=LARGE, is_secure=True),
]


@pytest.fixture(scope="module")
def site_of(tmp_path_factory):
    @cache
    def world(is_secure):
        return clusters.enter_context(metered_cluster(tmp_path_factory.mktemp("costs"), is_secure=is_secure))

    @contextmanager
    def loaded(setup):
        with Site(world(setup.is_secure), setup) as site:
            site.load()
            yield site

    with ExitStack() as clusters, pytest.MonkeyPatch.context() as patch:
        patch.setattr(windows, "IDLE_S", 600)  # a window opens over several tries, however far apart they are
        yield loaded


def excess(site, name, tries=TRIES_MAX):
    """Return the columns that a call exceeds in every try. The first fills the caches, and upkeep may add to any."""
    call, bound = CALLS[name]
    bounds = dict.fromkeys(COLUMNS, 0) | dict(bound(site))
    exceeded = bounds
    for _ in range(tries):
        cost = site.cost(call)
        shown = {column: f"{cost[column]} of {most}" for column, most in bounds.items() if cost[column]}
        exceeded = {column: shown[column] for column in exceeded if cost[column] > bounds[column]}
        if not exceeded:
            break
        if "bytes" in exceeded:
            until(lambda: not site.cost(lambda _: None)["bytes"], timeout_s=60, what="the end of the compactions")
    print(f"{site.setup}; {site.place}; {name}: {shown}", {op: cost[op] for op in cost if op.isupper()})
    return exceeded


def check_calls(site, is_chosen):
    found = []
    for place, calls in [*((place, READS) for place in PLACES), (CACHE, SHARED_READS | WRITES)]:
        with site.rows_in(place):
            for name in calls:
                if is_chosen(name, place) and (columns := excess(site, name)):
                    found.append(f"{name} ({place}): {columns}")
    assert not found, "\n".join(found)


def test_a_sample_of_calls_costs_what_it_needs(site_of):
    sample = {noticed[:2] for noticed in NOTICED_BY.values()}
    with site_of(Setup()) as site:
        check_calls(site, lambda name, place: (name, place) in sample or name in WRITES)


@pytest.mark.long
@pytest.mark.parametrize("setup", [Setup(), *SETUPS], ids=str)
def test_calls_cost_what_they_need(site_of, setup):
    with site_of(setup) as site:
        check_calls(site, lambda name, place: True)


@pytest.mark.long
@pytest.mark.parametrize("accelerator", sorted(ACCELERATORS))
def test_the_table_fails_without(site_of, accelerator):
    name, place, column = NOTICED_BY[accelerator]
    with site_of(NOTICED_IN.get(accelerator, Setup())) as site:
        if column == "fetched" and no_wait.is_refused(str(site.world.directory / "config.toml")):
            pytest.skip("this file system cannot tell")
        with site.rows_in(place):
            assert not excess(site, name)
        with site.rows_in(place, without=accelerator):
            assert column in excess(site, name, tries=3)


@pytest.mark.long
@pytest.mark.parametrize("setup", [Setup(shards=8), Setup("tags", 4), Setup("range", 2)], ids=str)
def test_filters_reject_absent_keys_after_splits_and_merges(site_of, setup):
    def check():
        cost = site.cost(lambda s: s.db.get_many([key + b"?" for key in s.keys]))
        print(f"{len(admin.shards(site.keyspace))} shards: {cost['passed']} passed, {cost['rejected']} rejected")
        assert cost["passed"] < PASSED_SHARE * len(site.keys)
        assert cost["rejected"] > 0.9 * len(site.keys)
        assert all(site.db.get_many(site.keys).values())

    with site_of(setup) as site, site.rows_in(CACHE):
        admin = site.admin
        for job in [admin.split_shard(shard.id) for shard in admin.shards(site.keyspace)]:
            admin.wait_job(job.id)
        check()
        halves = sorted(admin.shards(site.keyspace), key=lambda shard: shard.start)
        for left, right in zip(halves[1::2], halves[2::2], strict=False):  # of different parents
            admin.wait_job(admin.merge_shards(left.id, right.id).id)
        assert len(admin.shards(site.keyspace)) == setup.shards + 1
        check()
