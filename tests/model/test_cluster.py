"""The model against a cluster, through all kinds of clients."""

import pytest

from shardkv import AsyncClient, Client
from tests.cases import seeds
from tests.model.backups import restored_exactly
from tests.model.caller import Caller
from tests.model.faults import FAULTS
from tests.model.operations import operations_of, unused
from tests.model.run import BRIEF_SEED, Setup, model_run

ONLY_LONG = {
    "calm",
    "stale_routes",
    "paused_node",
    "slow_move",
    "merge",
    "split",
    "backup",
    "dropped_range",
    "paused_router",
    "late_router_requests",
    "late_node_requests",
    "restarted_router",
    "restarted_hung_node",
    "lost_router_replies",
    "late_requests_after_a_change",
    "retries_after_a_change",
}
OWN_CLIENTS = {"stale_routes", "late_router_requests"}
"""In a shared client, the first call would end these faults for the others."""


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with model_run(tmp_path_factory.mktemp("model"), Setup(brief=True, final_checks=[restored_exactly])) as found:
        yield found


@pytest.mark.parametrize(
    ("kind", "partition"), [pytest.param(Client, "hash", marks=pytest.mark.long), (AsyncClient, "range")]
)
def test_the_model_uses_every_public_method_and_option(run, kind, partition):
    """This caller has a whole keyspace, so its ranges can be open."""
    keyspace = f"whole-{partition}"
    run.admin.create_keyspace(keyspace, partition=partition, shards=1)
    caller = Caller(b"", 1, partition, run.loop)
    caller.db = run.client(kind, keyspace)
    with caller.inside(caller.db), caller.explaining("alone"):
        for _ in range(200):
            lacking = {method for method, _ in unused(kind, caller.used)}
            for operation in operations_of(kind):
                if operation.__name__.partition("__")[0] in lacking:
                    caller.refill()
                    operation(caller)
        caller.check_everything()
    assert not unused(kind, caller.used)


@pytest.mark.parametrize("fault", [name for name in FAULTS if name not in ONLY_LONG])
def test_every_operation_is_exact(run, fault):
    run.round(FAULTS[fault], shared=fault not in OWN_CLIENTS)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds(0, long=1, first=BRIEF_SEED))
def test_every_operation_is_exact_under_all_faults(tmp_path, seed):
    with model_run(tmp_path, Setup(seed, brief=seed == BRIEF_SEED, final_checks=[restored_exactly])) as run:
        run.each_fault()
