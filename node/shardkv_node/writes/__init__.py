"""The way of a write through a node: from its frame, past the claims of transactions, into a group commit.

    cold_writes   fetches what a WRITE will read from the disk, before anything else
    write_memory  memory for the reply to a pop, and for large writes that have to wait
    write_frames  converts a WRITE frame to writes of the store, and their outcomes to a reply
    queued_write  a write, with its deadline and whatever else decides when it gets into a group
    write_queue   the writes that wait for their group
    committer     forms a group, and has it logged, replicated and applied
    claims        makes writes wait for the transactions that hold their keys
    loss_tombstones
                  records the ranges that are deleted after a loss
    sizes         what the committer asks of the keyspaces with a maximum size
    read_only     refuses the writes to a standby, except those of its applier
    lanes         the groups in flight: one, and more only for writes that need a slow follower
    lane_admission  how many writes each lane takes from the server's waiting room

Invariants: a tablet is in at most one group in flight. A write is acknowledged only after it was applied, and
with replicas or durability `always`, synced. `Committer.check_invariants` asserts the finer ones, and the simulation
calls it after each step. When you add state to these files, add its invariant there.

What a write means, such as a condition or an increment, is decided in ../engine/writes/. See test_committer.py and
test_power_loss.py in tests/node/.
"""
