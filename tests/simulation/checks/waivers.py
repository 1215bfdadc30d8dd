"""The exceptions that the guarantees state. No check may accept a wrong result for another reason.

A waiver covers only the keys concerned, and is decided from the injected faults and the operator's commands, never from
what the product says. Each run reports how often it has applied each, and test_waivers.py plants a wrong result just
outside of each.
"""

from collections import Counter

WAIVERS = {
    "no_promise": "So if one side is rolled back, the other must be intact.",
    "no_witness": "Detection also needs a process that remembers the later state",
    "accepted_loss": "If all in-sync replicas are lost, the shard waits until you",
    "power_loss": "a power failure takes a shard back to an earlier state",
    "replaced_keyspace": "if a restore replaces the keyspace between a write and its retry",
    "forgotten_token": "A rebuild of the metadata forgets the tokens.",
    "changed_range": "A drop or a restore of a range changes only the keys in that range.",
    "new_keyspace": "They can also fall, as versions can, if you drop the keyspace and create it again.",
    "revival": "a keyspace whose drop none of them has seen comes back",
    "fault": "On a healthy cluster, a call within the [limits](limits.md) finishes",
    "failed_sync": "The node exits, and restarts with what is on disk.",
    "stalled_queue": "They still fail if their shard or disk has stalled.",
    "wrong_clock": "If a clock jumps forward, keys can expire early.",
}
"""Each, with the words of docs/guarantees.md that admit it."""
REPORT = "  Waived: "

applied = Counter()
"""By the story of this process."""


def apply(*names):
    """Count waivers that have excused something."""
    assert {*names} <= WAIVERS.keys(), names
    applied.update(names)


def report():
    """Return the line that names the applied waivers; empty without any."""
    return REPORT + " ".join(f"{name}={count}" for name, count in sorted(applied.items())) if applied else ""


def parse_reports(output):
    """Return the counts of each report in the output of the simulation."""
    lines = (line.removeprefix(REPORT) for line in output.splitlines() if line.startswith(REPORT))
    return [{name: int(count) for name, count in (each.split("=") for each in line.split())} for line in lines]
