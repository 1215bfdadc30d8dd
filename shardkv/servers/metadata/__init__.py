"""The metadata store and the metadata process: the topology, its watchers, and the loop that controls the cluster.

This package does the I/O for the decisions of `shardkv.control`. The stored documents are in `shardkv.topology`.

    store                             the interface: entries with revisions, and transactions that compare them
    sqlite_store                      the store of a cluster on one machine
    etcd, etcd_gateway                the store of a cluster on several machines
    service, client                   serve the store to the other processes, and follow it there
    digest, meta_addresses            the checksum of a store; where the metadata processes listen
    peers_file                        where a machine remembers their new addresses
    founding                          sizes a new cluster for the nodes of its first machines
    registration, replacement         register the start of a node
    control_loop, report_poller       elect a leader, which polls the nodes and runs the controller
    admin_handlers, pause_detector    the admin commands and queries; a status that allows for its own delays
    removals                          what they have removed lately
    backups, monitoring, access_states
                                      those of them for backups, monitoring and users

Invariants: a transaction is atomic, and durable before it is answered. If its outcome is unknown, only another
transaction resolves it, never a read.

Both stores must pass tests/shardkv/servers/metadata/test_store_spec.py.
"""
