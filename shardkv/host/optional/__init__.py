"""`shardkv host service`: the optional services of a machine, for backups, `follow`, a standby and monitoring.

They serve the cluster of `host up`, or on a single machine that of `cluster up`.

    record.py      the settings of a service, and its files
    variables.py   its environment, which has the keys for S3
    units.py       the text of its units, and who has written those that exist
    request.py     combines the options with the stored settings
    probe.py       tries the cluster and the location, as the user of the service
    changes.py     sets up, restarts and removes services
    checks.py      their part of `host check`

Invariants: a unit that an operator has written is never changed, started or stopped. Secrets are only in a file that
root can read, and in the environment. Backups and their keys are never deleted.
"""
