"""The status of a cluster as `Admin` returns it, and the findings in it.

    status                      the result classes, such as `Status` and `Node`
    describe                    builds them from a `ClusterState`
    findings                    `Finding`, and for each code its severity and whether `cluster wait` blocks on it
    advice                      the findings that need the `ClusterState`
    diagnosis                   the findings that the other fields of a status show; every reader runs these checks too
    verdict                     the worst severity, with its reason
    job_progress, repairs       the bytes, rate and time left of a job, and of a node that fetches its shards again
    copy_advice, balance_advice, certificate_expiry, link_advice, machine_advice,
    damage_advice, repair_advice, slow_nodes, backup_findings, launcher_status, zone_status,
    absent_machines, secret_change, shard_count_advice, kind_notes
                                one subject of advice each
    machine_names, machine_status
                                the machine of each process, and whether its loss is survived
    role_status                 whether the cluster is read-only, and how far a standby is behind
    read_leases                 whether reads depend on clocks
    open_snapshots              the snapshots of clients, and the disk space that they keep
    old_access_uses             the clients that depend on the access from before an adoption
    keyspace_sizes              the fields and the advice for keyspaces with a maximum size
    comparison, recorded_range, hot_keys
                                the results of `cluster verify`, `cluster history` and `cluster hot`

Invariants: the result classes are public, and are sent as maps between releases. So a new field needs a default, and no
field is removed. Advice names a step that works: the operator of the simulation follows it.
The status, the page, `cluster wait` and the alerts judge a cluster only by its findings.

To add a finding, enter its code in findings.py and docs/monitoring.md, and create it in advice.py or diagnosis.py.

To add a field to the status:

  1. Add it at the end of its class in status.py, with a default and a docstring, and set it in describe.py. Users see
     the default if the metadata process is older, or none answers. So use None if 0 would mislead them.
  2. If only a node knows the value, first add it to `NodeReport` in ../shards/node_report.py, with a default, and set
     it in the node's shard_changes/shard_reporter.py. A report may be missing, or lack a new field.
  3. `Admin` and --json now have it. If people need it, show it in cli/admin/cluster_status.py or servers/web/.
  4. Test it in tests/shardkv/control/, and run `python -m tests.make_reference`, which updates docs/admin-results.md.
"""
