"""The model against a cluster on real etcd that has two controllers at once."""

import pytest

from tests.cases import seeds
from tests.model.run import model_run
from tests.model.two_controllers import two_controllers_setup


@pytest.mark.parametrize("seed", seeds(0, long=1, first=1))
def test_every_operation_is_exact_while_two_controllers_change_shards(tmp_path, seed):
    with model_run(tmp_path, two_controllers_setup(seed, brief=True)) as run:
        for fault in run.setup.faults:
            run.round(fault, shared=True)
