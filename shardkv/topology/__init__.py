"""The topology: documents of the metadata store, tokens, and the read-only view that routes keys. Without I/O.

    tokens              the position of a key in its keyspace. A shard is a range of tokens
    documents, users    the stored documents of keyspaces, shards, nodes, jobs and users
    role                whether the cluster is writable or a standby
    role_changes        each change of that role, with its precondition
    promotion_lineage   what it stores about promotions and other sites
    start_history       the starts of the nodes, which tell a cluster from its copies
    machines            the machine that an address belongs to
    view, shard_map     `Topology`, all documents at one revision, with indexes
    scatter, participants
                        split a request by node, and a transaction by shard
    pages, many_pages   merge the pages of a scan from several nodes; the same for many ranges
    counts              the first step of a count, with one request to each node
    bounds, coverage    check that keys belong to a shard, and that an answer covers its request
    history, id_ranges  recognize outdated metadata; sets of shard ids
    remedies            advice for the operator, as text and as data

Invariants: a view never changes. The shards of a keyspace cover its tokens exactly once. The range of a shard never
changes, and its id is never reused.

Tokens and documents are stored formats: a new field needs a default, and no field is renamed. The tests are in
tests/shardkv/topology/.
"""
