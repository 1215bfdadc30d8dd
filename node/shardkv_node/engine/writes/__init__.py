"""Sequencing of writes, and applying them to the memtables.

*Sequencing* checks the writes of a group, assigns their versions, and turns them into plain rows for the log.

    write_request, group_state        the forms of a write, and what all groups share
    plain_writes                      sequences puts and deletes without conditions, many at a time
    sequencing, derived, write_reads  sequence the others one by one: conditions, increments, TTL changes and pops
    hidden_keys                       the keys of a hidden tablet
    dedupe                            its records of write ids, which keep a retry from being applied twice
    history, history_rows             its change rows for watches
    apply                             adds logged rows to the memtables

Invariant: hidden rows are logged in the same group as their writes, so after a crash both exist or neither.

A new kind of write needs a `Kind` in shardkv/wire/messages.py, and its logic in derived.py. The log and the followers
see only its result, so their formats stay the same.
"""
