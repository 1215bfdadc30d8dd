"""The last part of most random schedules: every kind of call, with all its effects compared with the model.

A workload is in few seeds, and must excuse much while faults strike. These *audits* run when the cluster is ready
again, with the limits and features of their seed. They cause their own faults, so they know each result.

calls       every kind of write with its effect, and every kind of read. Add each new one here
callers     the clients that make these calls
audit       the base of the next files: a keyspace, its model, and the comparison of the two
upkeep      what must change no row: compactions, restarts, failovers, moves, splits and merges
contents    values, expiries, versions, sizes and events, before and after upkeep
backups     what a backup contains, and what each kind of restore changes
limits      what a full keyspace refuses, and what a cache evicts
rights      each call and command under each right
catalog     the audits of a seed
"""
