"""The admin commands that change a cluster: its state and the arguments go in, a transaction and a reply come out.

    commands                 most commands, and `ADMIN_COMMANDS`, the table of their names
    cluster_replicas, users  the number of replicas of the whole cluster; users and their rights
    host_removal             the removal of several nodes together, such as all of a machine
    resize                   which nodes join and leave for a requested number
    sizes                    the maximum size of a keyspace
    repartition              a change of kind: its command, and the transactions of its leader
    roles                    who may write: programs, the applier of a standby, or no client
    restore, losses          the transactions of a restore; the record of accepted losses

Invariant: a command only returns its transaction. servers/metadata/admin_handlers.py applies it, at most once however
often the request is retried.

To add a command, write its function and put it into the table. `shardkv.admin` lists the remaining steps.
"""
