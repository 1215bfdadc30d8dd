"""The part of a node in backups and restores. The command (`shardkv.backup`) moves the data."""
