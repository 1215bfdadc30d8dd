"""Keeps the replicas of each shard equal, and replaces a primary that fails. The rules are in REPLICATION.md.

log/         the replication log: its format, recovery and reader, and the batches that wait for the engine
core/        the protocol, without I/O or clocks: primary, follower, takeover, and the ISR
links        the connections to other nodes
snapshots    sends the whole tablet of a shard; `download` fetches it, and `refill` installs it
comparing    `cluster verify`; `offline` serves the tools for a stopped node
host         carries out what the protocol decides
replication  connects all of this to the node's event loop, store and topology
"""
