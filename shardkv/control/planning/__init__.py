"""Where copies go: the placement of new shards, and the plans that move existing ones. See PLACEMENT.md.

    node_profiles, disks, spread, copysets  what is known about nodes: zones and hosts, room, fair shares, and peers
    layout                                  the copies on each node, and the order of the goals for placing one
    placement                               the nodes of new shards
    draft                                   a plan in the making, with the checks that every move must pass
    urgent_moves, size_moves, part_moves, keyspace_moves, peer_moves, load_moves
                                            the moves for each goal
    gatherers                               the nodes on which primaries gather
    planner                                 the plans that previews, jobs and the automatic balance all use

Invariants: no move goes to a node without room. Balancing never gathers the copies of a shard in fewer zones or on
fewer hosts; emptying a node may have to. The moves for each goal come to an end.

A new goal is a new `*_moves` file that `planner` calls. Test it in tests/shardkv/control/test_planner_goals.py.
"""
