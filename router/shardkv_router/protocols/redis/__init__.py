"""The Redis protocol, for strings, expiry, counters, scans, transactions and publish/subscribe. See docs/redis.md.

    parser, replies                split the stream into commands; encode the results
    session, table                 execute the commands of a connection; look each one up
    workspace                      `Workspace`, a copy of some keys
    strings, counters, expiry      the commands on keys, as plain functions on a `Workspace`
    execution, workspace_execution
                                   run a command, or those of a MULTI, on a workspace
    transaction, read_set, frame_sender
                                   read the keys of a workspace, and write them back atomically
    group_commit                   let the writers of one key share a transaction
    per_shard                      the same within each shard, where transactions are off
    pipeline_batches, shortcuts    serve the most common commands with a single frame instead
    request_coalescing             serve the lone GETs and SETs of many connections with one frame
    scans, patterns, database      the commands on a whole database
    state                          what a connection has selected and subscribed to
    client, multi, info, limits    the commands about the connection and the server
    publishing, subscriber         PUBLISH and PUBSUB; the subscriptions of a connection
    subscriptions                  the subscribers of each channel and pattern, who share a watch
    pending_changes                keeps a PUBLISH behind the changes of subscriptions that arrived before it
    server                         what connections share, in this router and across routers
    scripts                        Lua

Invariant: a command replies as Redis does, errors included, except for the differences that the docs list.

To add a command on keys:

  1. Write a function of a `Workspace` and the command's words, like `append` in strings.py. It serves the command
     alone, in a MULTI and in scripts, and needs no check of rights.
       - It must be pure, because it runs several times: first on an empty workspace, to find out what to fetch. So
         which keys it reads, and whether with `get`, must depend only on its words. Only `get` is sure to return the
         value.
       - `put` removes the TTL, unless you pass that of the old row.
       - If what it does to one key depends on another, add both to `workspace.inseparable`, as `rename` does. Otherwise
         their shards may be written separately.
  2. Add it to `_COMMANDS` in table.py, and remove it from `_REASONS` if it is there. Set `writes=True` if it changes
     anything: only that keeps it out of read-only scripts. With `one_key=True`, a pipeline of it runs in parallel.
  3. Add it to `ON_KEYS` in tests/router/protocols/commands.py. From there, test_command_table.py checks those flags,
     and test_same_as_redis.py compares it with a real Redis, but is skipped without `redis-server`. Also add it to
     tests/security/test_every_right.py.
  4. List it in docs/redis.md, and any difference from Redis in docs/redis-details.md.
"""
