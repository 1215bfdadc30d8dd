"""What `add-node` says about nodes that have not got their share."""

import pytest

from shardkv.cli.admin.cluster_nodes import _say_why_short
from shardkv.control.planning.planner import Plan
from shardkv.limits import MIB
from shardkv.topology.documents import PlannedMove

ADVICE = "A rebalance would move more data to n2. To do so, run `shardkv cluster rebalance`.\n"


@pytest.mark.parametrize(
    ("new_mib", "moved_bytes", "splits", "said"),
    [(50, 0, [7], ADVICE), (50, 20 * MIB, [], ADVICE), (50, 0, [], ""), (95, 2 * MIB, [7], "")],
    ids=["splits are left", "moves are left", "only empty shards would move", "it has its share"],
)
def test_a_rebalance_is_advised_only_if_it_helps_a_short_node(capsys, new_mib, moved_bytes, splits, said):
    before = {"n1": 100 * MIB, "n2": new_mib * MIB}
    _say_why_short(Plan([PlannedMove(7, "n1", "n2", moved_bytes)], moved_bytes, 0, before, splits=splits))
    assert capsys.readouterr().err == said
