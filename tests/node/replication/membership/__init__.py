"""An exhaustive check of membership: every order of a few faults and operations on one shard.

    python -m tests.node.replication.membership SCOPE [--without FIX]

The decisions are the real ones, and so are the keys that each transaction compares. The log is a model: a tablet has
every acknowledged write, or not. The search reports the shortest trace for each of these findings:

    LOST     a copy that lacks an acknowledged write is served
    DELETED  a node deletes the last complete copy
    STUCK    no fault has destroyed the last in-sync copy, yet starting all nodes never gets the shard served
    THIN     a complete member leaves, and fewer than `min_isr` remain that are registered with their disks

It cannot see positions and messages (P5, P17, P23), time, leases, merges, several shards, damage, rebuilds, draining
nodes, mixed versions or the engine. It assumes P1, P4, P7 and P15, so it says little about stale reads. It tries one
rollback at most, and not every order of the list of replicas. The model can drift from the code, so confirm each trace
in tests/simulation/scenarios/members.py. Each further fault multiplies the states by about 13.

    state.py        a state of the cluster, and which states count as equal
    decisions.py    the calls of the real code
    transitions.py  what can happen next
    accepted.py     the three outcomes that are no findings
    search.py       the breadth-first search
    scopes.py       what is searched, and the fixes whose removal must be noticed
"""
