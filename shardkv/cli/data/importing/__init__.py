"""`shardkv import`. A file passes through `decoding`, `lines`, `json_records` or `table`, `rows` and `command`."""
