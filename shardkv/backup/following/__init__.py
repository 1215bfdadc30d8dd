"""`backup follow`: stores the changes of a cluster between its backups.

It watches each keyspace, and stores the events as a *series* of objects. At intervals it adds a *restore point*: a
moment that can be restored. ../location/changes_format.py has the format.

    follow              the loop, and its rules, which have the letter F
    series_writer       stores the changes of one keyspace
    change_buffer       leaves out the changes that no moment can restore
    drops               joins the drops of single shards into those of a restore point
    series_maintenance  starts, resumes and checks series, and takes their backups
    end_tracker         records where the series end, and which of them the cluster has undone
    retention_holds     tells the nodes which changes are stored, and ends holds
    promotion_watch     makes the cluster read-only once its standby is promoted
    history             lists and frees the history that the nodes keep for watches

Invariant: the objects up to a restore point have the last change of each key before it, and a restore point never
divides a transaction.

The tests are in tests/shardkv/backup/test_follow.py, and the removals in tests/simulation/removals/barriers.py and
removals/retention.py.
"""
