"""The model against the embedded engine, through flushes, compactions and restarts."""

import pytest

import tests.model.range_operations
import tests.model.transaction_operations  # noqa: F401 - both register their operations
from shardkv_node.engine import Engine
from shardkv_node.engine.memtable.memtable import PART_ROWS
from tests.cases import seeds
from tests.model.caller import Caller, SwapCase
from tests.model.operations import operations_of, unused

DEFAULT_SEED = 4


def work(caller, rounds):
    operations = operations_of(Engine)
    caller.check_everything()
    for _ in range(rounds):
        for operation in caller.rng.sample(operations, len(operations)):
            operation(caller)
        caller.check_everything()


@pytest.mark.parametrize("seed", seeds(1, long=1, first=DEFAULT_SEED))
def test_every_public_method_and_option_is_exact(tmp_path, seed):
    restarts = 4 if seed == DEFAULT_SEED else 20
    caller = Caller(b"", seed=seed)
    with caller.explaining("small memtables"):
        for _ in range(restarts):
            with Engine.open(tmp_path, durability="os", workers=0, memtable_bytes_max=65536) as caller.db:
                for maintenance in ("flush", "compact"):
                    work(caller, 3)
                    caller.call(maintenance)
                work(caller, 3)
    assert not unused(Engine, caller.used)


def test_every_operation_is_exact_in_a_memtable_of_several_parts(tmp_path):
    caller = Caller(b"own/", seed=1)
    with (
        caller.explaining("large memtable"),
        Engine.open(tmp_path, durability="os", workers=0) as caller.db,
    ):
        caller.refill()
        caller.db.put_many({b"%07d" % number: b"" for number in range(PART_ROWS + 10_000)})
        work(caller, 20)


def test_every_operation_is_exact_with_a_codec(tmp_path):
    caller = Caller(b"", seed=2)
    caller.codec = SwapCase()
    with caller.explaining("codec"), Engine.open(tmp_path, durability="os", workers=0, codec=caller.codec) as caller.db:
        work(caller, 10)
