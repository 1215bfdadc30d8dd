"""The rules S8 to S10, S12 and S17 of REPLICATION.md: (scenario, finding, edits), as in __init__.py."""

from shardkv.control.jobs import link_handovers
from shardkv.control.state import links
from shardkv_node.replication.core.link_watch import LinkWatch
from shardkv_node.replication.core.primary import Primary
from shardkv_node.replication.replication import Replication
from shardkv_node.transactions.peers import Peers
from shardkv_node.writes.committer import Committer
from shardkv_node.writes.lanes import Lanes
from tests.simulation.removals.commits import _returns

PACE, FREEZES = "other_shards_keep_their_pace_beside_a_slow_link", "follower_freezes_during_a_shared_group"
WAITS, EVEN = "claims_and_barriers_wait_for_a_lane", "even_delay_and_one_bad_pair_remove_no_replica"
BROKEN = "fails beside a broken link"

LAG_REMOVALS = {
    "S8/lanes": (PACE, "A put waits", _returns(LinkWatch.lagging_tablets, {})),
    "S8/left-behind": (FREEZES, "frozen follower", _returns(Committer.leave_behind, None)),
    "S8/silent": (FREEZES, "frozen follower", _returns(Primary._note_lag, None), (LinkWatch.tick, "> RECENT_S", "> 9")),
    "S8/claims": (WAITS, "update is lost", (Committer.in_flight_for, "self.lanes.writing(tablet)", "self._main")),
    "S8/barriers": (WAITS, "passes a lane", (Committer._pass_lanes, "if tablet in self.lanes.holding]", "if False]")),
    "S9/frames": (PACE, "A put waits", _returns(Lanes.slower_rows, [])),
    "S9/replies": (PACE, "A get waits", _returns(Lanes.by_followers, "[[*items]]")),
    "S10/sick": (
        "node_behind_a_slow_link_gives_way_and_returns",
        "stays in sync",
        _returns(LinkWatch._judge_own_link, None),
    ),
    "S10/compared": (EVEN, "removes replicas", (LinkWatch.tick, "SLOW_FACTOR * fastest_s", "0")),
    "S10/most": (
        EVEN,
        "removes replicas",
        (LinkWatch._judge_own_link, "len(reports) >= 2 and 2 * len(reports) > len(witnesses)", "bool(reports)"),
    ),
    "S17": (
        "even_lack_of_cpu_time_removes_no_replica",
        "removes replicas",
        (Replication.run, ").slack_s", ").slack_s * 0"),
    ),
    "S17/fading": (
        "even_lack_of_cpu_time_removes_no_replica",
        "The last node to catch up",
        (Replication.run, "max(faded_s, ", "max(0, "),
    ),
    "S17/lanes": (
        "pause_of_a_primary_hides_a_slow_link_only_briefly",
        "A put waits",
        (LinkWatch.tick, "node.present_slack_s", "node.slack_s"),
    ),
    "S12/handovers": ("link_breaks_one_way", BROKEN, _returns(link_handovers.giving_way, "set()")),
    "S12/no-peers": ("link_breaks_between_nodes_that_share_no_shard", BROKEN, _returns(Peers.unreachable, {})),
    "S12/witness": (
        "stopped_node_is_no_broken_link",
        "blames a link",
        (links.broken_links, "if any(", "if True or any("),
    ),
}
