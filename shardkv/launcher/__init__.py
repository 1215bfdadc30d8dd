"""Runs a whole cluster on one machine: starts, monitors and restarts its processes, and stops them in order.

    up, detached                      `cluster up`, in the foreground or the background
    plan                              which processes the cluster has
    lost_data                         the checks before a start
    last_start, resource_limits       the options of the last start, and what a new one does with them
    state, sockets, secure            the launcher's files, sockets and certificates
    supervisor, processes, readiness  keep the processes running
    start_deadline                    how long to wait for a start
    running_cluster                   `cluster status`, `restart` and `down`, from another process
    installation                      what a restart would start, and the checks before one
    replacement, in_place             `cluster restart launcher`
    handover                          gives the processes to systemd, for `host up --adopt`

Invariants: a data directory has at most one launcher. A recorded process id is never trusted: only a process that was
identified as part of this cluster gets a signal. A start never changes the shape of a cluster silently.

The tests are in tests/shardkv/launcher/.
"""
