"""The commands that start, inspect and change a cluster.

    cluster, local_cluster         `cluster up`, `down` and the others that work on a data directory
    cluster_status, backup_status  the output of `cluster status`
    cluster_nodes, cluster_resize, cluster_replicas, cluster_verify, cluster_history, cluster_hot, replica_commands
                                   the other `cluster` commands, and `keyspace set`
    admin_commands                 `keyspace`, `shard` and `job`
    repeats                        how a command sees that its wish already holds
    keyspace_sizes                 their options and output for the maximum size of a keyspace
    backup, backup_maintenance, restore
                                   `backup`
    backup_options, backup_progress
                                   what it shares with `standby`
    standby                        `standby`
    users, host, meta, monitoring  `user`, `host`, `meta`, `web` and `cluster slow`
    host_rebuild, host_service     `host rebuild-metadata` and `host service`
    renewal                        the commands that replace the secret and certificates
    hidden                         those that only systemd units and the Helm chart run

`shardkv.cli` says how to change a command. What it does in the cluster belongs in `shardkv.control.commands`.
"""
