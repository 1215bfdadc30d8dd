"""What must hold in every story, whatever its workloads are.

waivers             the exceptions that the guarantees state; `extents` and `conditions` say where and when they apply
history             some order of the recorded calls explains every result
copies              no node deletes the last copy of a write
progress            no call fails on a calm cluster
node_checks         a write is synced, and applied once
recovered_rows      a power loss takes only the last writes of a tablet
replica_checks      reads are confirmed afterward; a restart now would lose no batch
lock_checks         a prepare record that a new period loads has all its locks
invariants          calls the checkers of a node after each of its steps
jobs                a job that is done has had its effect, and an automatic one has a reason
heirs               the shards of a split or merge keep what was known, and their copies exist
reports             the status says what is true
ending              at the end, replicas are equal, every key can be used, and nothing is left on a disk
"""
