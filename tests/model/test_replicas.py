"""The model against a cluster with three replicas."""

import pytest

from tests.cases import seeds
from tests.model.faults import FAULTS
from tests.model.replicas import REPLICA_FAULTS, replicated_setup
from tests.model.run import BRIEF_SEED, model_run
from tests.worlds.replicated import leased_reads


@pytest.mark.long
def test_every_operation_is_exact_through_failovers(tmp_path):
    with model_run(tmp_path, replicated_setup(1, nodes=3, brief=True)) as run:
        for fault in (REPLICA_FAULTS["frozen_primary"], REPLICA_FAULTS["wiped_node"], FAULTS["split"]):
            run.round(fault, shared=True)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_operation_is_exact_with_leases_through_frozen_nodes_and_cut_links(tmp_path):
    names = "frozen_primary", "cut_off_primary", "switched_leases", "late_node_requests", "paused_node", "split"
    with model_run(tmp_path, replicated_setup(1, nodes=3, leases=True, brief=True)) as run:
        for name in names:
            before = leased_reads(run.world)
            run.round((FAULTS | REPLICA_FAULTS)[name], shared=run.rng.random() < 0.5)
            assert leased_reads(run.world) > before


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", seeds(0, long=1, first=BRIEF_SEED))
def test_every_operation_is_exact_under_all_faults_and_changes(tmp_path, seed):
    with model_run(tmp_path, replicated_setup(seed, leases=seed % 2 == 1, brief=seed == BRIEF_SEED)) as run:
        run.each_fault()
