"""The model against a cluster with three replicas."""

import pytest

from tests.cases import seeds
from tests.model.faults import FAULTS
from tests.model.replicas import REPLICA_FAULTS, replicated_setup
from tests.model.run import BRIEF_SEED, model_run


@pytest.mark.long
def test_every_operation_is_exact_through_failovers(tmp_path):
    with model_run(tmp_path, replicated_setup(1, nodes=3, brief=True)) as run:
        for fault in (REPLICA_FAULTS["frozen_primary"], REPLICA_FAULTS["wiped_node"], FAULTS["split"]):
            run.round(fault, shared=True)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", seeds(0, long=1, first=BRIEF_SEED))
def test_every_operation_is_exact_under_all_faults_and_changes(tmp_path, seed):
    with model_run(tmp_path, replicated_setup(seed, brief=seed == BRIEF_SEED)) as run:
        run.each_fault()
