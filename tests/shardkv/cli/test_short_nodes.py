"""What `add-node` says about nodes that have not got their share."""

import click
import pytest

from shardkv.cli.admin.cluster_nodes import _say_why_short
from shardkv.cli.admin_options import show_plan
from shardkv.control.planning.planner import Plan
from shardkv.limits import MIB
from shardkv.topology.documents import PlannedMove

ADVICE = "A rebalance would move more data to n2. To do so, run `shardkv cluster rebalance`.\n"


@pytest.mark.parametrize(
    ("new_mib", "moved_bytes", "splits", "said"),
    [(50, 0, [7], ADVICE), (50, 20 * MIB, [], ADVICE), (50, 20_000, [], ""), (95, 2 * MIB, [7], "")],
    ids=["splits are left", "moves are left", "only tiny shards would move", "it has its share"],
)
def test_a_rebalance_is_advised_only_if_it_helps_a_short_node(capsys, new_mib, moved_bytes, splits, said):
    before = {"n1": 100 * MIB, "n2": new_mib * MIB}
    after = {"n1": before["n1"] - moved_bytes, "n2": before["n2"] + moved_bytes}
    _say_why_short(Plan([PlannedMove(7, "n1", "n2", moved_bytes)], moved_bytes, 0, before, after, splits=splits))
    assert capsys.readouterr().err == said


def test_a_plan_that_begins_with_splits_shows_no_moves(capsys):
    with click.Context(click.Command("add-node")):
        show_plan(Plan([PlannedMove(7, "n1", "n2", MIB)], MIB, 0, splits=[7]))
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("Plan: first split 1 shard")
