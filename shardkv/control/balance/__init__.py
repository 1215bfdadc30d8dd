"""What the controller starts automatically: moves, splits and merges. See shardkv/control/planning/PLACEMENT.md.

    balance_pause            pauses automatic balance while the cluster is degraded or being upgraded
    balancer                 decides when shards move; `shardkv.control.planning` decides which ones, and where to
    live_layout              keeps the planner's layout between steps, so that a step stays short
    split_merge, load_split  start splits and merges; `shardkv.control.state.large_shards` has those for size

Invariants: at most one job of automatic moves exists, and it gives way to those of an operator. What is remembered here
can only delay a decision, so a new controller decides the same.

Test a decision in tests/shardkv/control/test_balancer.py, and its effect with
`python -m tests.simulation --workloads balance`.
"""
