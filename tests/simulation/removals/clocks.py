"""The rule P22 of REPLICATION.md: (scenario, finding, edits), as in __init__.py."""

from shardkv_node.clock_check import ClockCheck

USES, STAYS = "uses a clock that is hours ahead", "does not start"

CLOCK_REMOVALS = {
    "P22": ("node_starts_with_its_clock_ahead", USES, (ClockCheck._wait, "len(behind) >= len(agreeing)", "False")),
    "P22/first": ("cluster_starts_with_one_clock_ahead", USES, (ClockCheck.__init__, 'float("inf")', "0")),
    "P22/together": ("cluster_starts_after_a_long_pause", STAYS, (ClockCheck._wait, "await self._announce()", "None")),
    "P22/set-back": (
        "node_starts_beside_a_clock_that_was_set_back",
        STAYS,
        (ClockCheck._votes, "self._stored_ms", "0"),
    ),
}
