"""`shardkv host up`: sets up one machine of a cluster, with etcd, TLS, users and three replicas, under systemd.

    join_file.py          what all machines start from
    layout.py             ports, paths, and the record of what a machine runs
    findings.py           the names of the checks, and which findings stop a command
    checks.py             what a machine needs: the system, free ports, etcd and clocks
    file_checks.py        its configuration, certificates, owners and room
    link_checks.py        the ports between it and the others
    path_conflicts.py     the files of a cluster of `cluster up`, which it must leave alone
    credentials.py        the secret and certificates of a machine
    members.py            the members of etcd
    request.py            compares the arguments with what exists
    roles.py              decides what a machine becomes; no I/O
    capacity.py           decides its nodes, disks and routers; no I/O
    disks.py              checks that its disks are mounted
    files.py              its configuration and units
    machine.py            changes to files, users and services
    services.py           installs, starts and removes its units
    up.py                 the steps in their order, and `host check`
    maintenance.py        `host restart`, `upgrade` and `remove`
    optional/             `host service`: backups, `follow`, a standby and monitoring
    single_machine.py     `host restart` and `upgrade` for those services and a cluster of `cluster up`
    old_cluster.py        what `--adopt` keeps of a cluster of `cluster up`
    adoption.py           the stages of `--adopt`
    renewal.py            `host secret` and `renew-certificates`
    uninstall.py          `host uninstall`
    last_copies.py        whether that may delete the data
    adoption_rollback.py  how it undoes an adoption
    rebuild_plan.py       decides whether the metadata may be rebuilt; no I/O
    rebuild_link.py       the calls between machines during that
    rebuild.py            the steps of `host rebuild-metadata`
    helm_hooks.py         the upgrade jobs of the Helm chart

The *founders* are the machines with etcd and a metadata process. Every machine has nodes and routers.
"""
