"""Rights, password hashes and certificates. `shardkv.transport` applies them to connections."""
