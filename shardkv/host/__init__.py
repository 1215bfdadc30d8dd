"""`shardkv host up`: sets up one machine of a cluster, with etcd, TLS, users and three replicas, under systemd.

    join_file.py     what all machines start from
    layout.py        ports, paths, and the record of what a machine runs
    checks.py        what a machine needs
    credentials.py   the secret and certificates of a machine
    members.py       the members of etcd
    roles.py         decides what a machine becomes; no I/O
    files.py         its configuration and units
    machine.py       changes to files, users and services
    up.py            the steps in their order
    helm_hooks.py    the upgrade jobs of the Helm chart

The *founders* are the machines with etcd and a metadata process. Every machine has a node and a router.
"""
