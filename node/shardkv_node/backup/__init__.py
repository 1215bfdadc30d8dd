"""The part of a node in backups and restores. The command (`shardkv.backup`) moves the data.

    service                  answers the BACKUP and RESTORE calls
    pins, dump_file          a backup: pin the shards, and send the rows that are only in memory
    replica_pins             the same for a follower, at the position of its primary
    upload, size_checks      a restore: receive the files of a shard, and install them

Invariants: nothing is read from a primary whose barrier was not confirmed. An uploaded tablet is created complete, or
not at all. Pins and uploads end with their connection.

The tests are in tests/shardkv/backup/.
"""
