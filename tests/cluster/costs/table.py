"""The common calls, and what each may cost. `s` is a `Site`. A column that a bound leaves out must be 0.

    routed     requests that reach the router
    requests   requests that reach a node, except those of replication
    blocks     data blocks that are read from files
    bytes      all bytes that are read from tables
    fetched    bytes that are requested from the disk
    decoded    rows that are taken out of blocks
    syncs      syncs of logs, on all replicas
    batched    pages of several shards that are merged without cursors

These count only where a bound names them:

    indexes    filters and indexes that are read from files
    queued     reads that a node does not answer as they arrive
    records    write ids that nodes record
"""

from collections import Counter
from math import ceil, inf

from tests.cluster.costs.meter import CACHE, CONNECTIONS, DISK, FULL_CACHE, GROUP_ROWS, MEMTABLE, Setup

COLUMNS = ("routed", "requests", "blocks", "bytes", "fetched", "decoded", "syncs", "batched")
BLOCK_BYTES = 3 * 1024
ROW_OVERHEAD_BYTES = 48
"""Key, lengths, version and expiry."""
INDEX_ENTRY_BYTES = 32
PASSED_SHARE = 0.05
"""Of absent keys. An ideal filter of 10 bits a key passes 1%."""
TURNS = CONNECTIONS // 2
"""Connections that send at once need one turn of the router. A slow machine ends turns early, so only demand pairs."""
PAGE_BYTES = 64 * 1024
"""Of the first page of a scan. Later ones are larger."""


def block_rows(s):
    """A block ends with the row that fills it."""
    return ceil(BLOCK_BYTES / s.setup.value_bytes)


def blocks(s, count):
    size = count * block_rows(s) * (s.setup.value_bytes + ROW_OVERHEAD_BYTES)
    return Counter(blocks=count, bytes=size, fetched=size)


def lookups(s, rows):
    """A row on the disk needs its block, and no other row of it."""
    if s.place in (MEMTABLE, CACHE):
        return Counter()
    neighbors = ceil(rows / 10) if s.place == FULL_CACHE else 0  # a packed index may leave two blocks to search
    return blocks(s, rows + neighbors) + Counter(decoded=rows)


def absent(s, keys):
    return Counter() if s.place == MEMTABLE else blocks(s, ceil(PASSED_SHARE * keys))


def ranges(s, rows, shards):
    """A scan needs the blocks of its rows, and in each shard one more at either end. The cache has undecoded blocks."""
    if s.place == MEMTABLE:
        return Counter()
    block_share = min(1, (s.setup.value_bytes + ROW_OVERHEAD_BYTES) / BLOCK_BYTES)
    count = ceil(rows * block_share) + 2 * shards
    cost = Counter(decoded=count * block_rows(s))
    if s.place != CACHE:
        cost["decoded"] *= 4  # a step starts again after each fetch: the index, and two windows of blocks
        cost += blocks(s, count)
    if s.place == FULL_CACHE:
        index_bytes = ceil(len(s.keys) * block_share * INDEX_ENTRY_BYTES)
        cost += Counter(bytes=index_bytes, fetched=index_bytes)
    return cost


def direct(requests):
    return Counter(requests=requests)


def routed(calls, requests):
    return Counter(routed=calls, requests=requests)


def synced(s, groups):
    """Each replica syncs a group of writes once."""
    return Counter(syncs=groups * s.setup.replicas)


def pages(s, rows):
    return ceil(rows * s.setup.value_bytes / PAGE_BYTES)


def prefix_scan(s):
    """Only a hash keyspace without tags has to ask all shards."""
    shards, nodes = (s.setup.shards, s.nodes) if s.setup.layout == "hash" else (1, 1)
    count = pages(s, GROUP_ROWS)
    return routed(count * (shards > 1), count * nodes) + ranges(s, GROUP_ROWS * min(count, nodes), shards)


def first_rows(s):
    """Any node of a hash keyspace may have all ten."""
    shards, nodes = (1, 1) if s.setup.layout == "range" else (s.setup.shards, s.nodes)
    cost = ranges(s, 10 * nodes, shards)
    cost["fetched"] *= 2  # a shard fetches twice its share, so that one wait is enough
    if s.place == FULL_CACHE:  # which admits a block only when a step that starts again reads it again
        cost += blocks(s, cost["blocks"])
    rounds = 2 if s.setup.layout == "tags" else 1  # a node first sends only its share, but a tag has all ten
    return direct(rounds * nodes) + cost


def full_scan(s):
    """Each row about once: a merge of the nodes' pages drops the ends that are ahead of the others."""
    count = pages(s, len(s.keys)) + s.setup.shards * (s.setup.layout == "range")
    cost = ranges(s, 1.5 * len(s.keys), s.setup.shards)
    if s.setup.layout == "hash" and s.setup.shards > s.nodes:  # a node that merges shards keeps its place in each
        cost["blocks"] = ranges(s, len(s.keys), s.setup.shards)["blocks"]
    return routed(count, count * s.nodes) + cost


def whole_count(s):
    steps = s.setup.shards + pages(s, len(s.keys))
    return routed(steps, steps) + ranges(s, 1.1 * len(s.keys), s.setup.shards)


def lone_get(s):
    """It needs no queue, unless it waits for the disk or for a follower."""
    waits = s.place not in (MEMTABLE, CACHE) or s.setup.replicas > 1
    return {**direct(1), **lookups(s, 1), "queued": int(waits)}


def commit(s, shards):
    """The home writes once. Each other shard gets a PREPARE and a FINISH, and writes both; then the home cleans up."""
    others = shards - 1
    return direct(1 + 2 * others) + synced(s, 1 + 2 * others + (others > 0))


def checked(s, rows):
    """A transaction without writes reads its rows, and then checks their versions."""
    return direct(2 * s.nodes) + lookups(s, rows)


def read_widely(s):
    """Shards that are only read store nothing: each other node checks them in one request. Rows with a TTL are held."""
    reads = direct(2 * s.nodes)
    if s.setup.ttl:
        return reads + commit(s, min(11, s.setup.shards))
    return reads + commit(s, 1) + direct(s.nodes - 1)


def latest_rows(s):
    """One request for each node. Without tags, each shard of a hash keyspace may have the last row of a prefix."""
    shards = s.setup.shards if s.setup.layout == "hash" else 2
    return routed(1, s.nodes) + ranges(s, 10 * shards, 10 * shards)


def in_snapshot(s):
    with s.db.snapshot() as snapshot:
        snapshot.get_many(s.some(100))


def put_all(s, keys):
    s.call("put_many", dict.fromkeys(keys, s.value), ttl=s.setup.ttl)


def gets(keys):
    return [(b"GET", key) for key in keys]


def sets(keys):
    return [(b"SET", key, b"1") for key in keys]


def marked_sets(keys):
    """After each row, a mark of the progress."""
    return [command for key in keys for command in ((b"SET", key, b"1"), (b"SET", b"last-row", key))]


def counted_blocks(s):
    """Each connection counts one key, and writes another."""
    keys = s.some(CONNECTIONS)
    return [[(b"MULTI",), (b"INCR", b"total"), (b"SET", key, b"1"), (b"EXEC",)] for key in keys]


def groups_of_nodes(s):
    """The first caller, and a group for each node: a read and a commit, and after a conflict both with a claim."""
    return {"routed": 2 + 6 * s.nodes, "requests": inf, "syncs": 4 * (1 + 2 * s.nodes) * s.setup.replicas}


def spread(commands):
    return [commands[first::CONNECTIONS] for first in range(CONNECTIONS)]


READS = {
    "get": (lambda s: s.call("get", s.keys[77]), lone_get),
    "get with its version": (
        lambda s: s.call("get", s.keys[78], with_version=True),
        lambda s: direct(1) + lookups(s, 1),
    ),
    "ttl": (lambda s: s.call("ttl", s.keys[79]), lambda s: direct(1) + lookups(s, 1)),
    "batch": (
        lambda s: s.call("get_many", s.some(100)),
        lambda s: {**direct(s.nodes), **lookups(s, 100), "indexes": 0},
    ),
    "absent keys": (
        lambda s: s.call("get_many", [key + b"?" for key in s.some(360)]),
        lambda s: direct(s.nodes) + absent(s, 360),
    ),
    "reading transaction": (lambda s: s.transact(s.some(100)), lambda s: checked(s, 100)),
    "snapshot": (in_snapshot, lambda s: routed(3, 4 * s.nodes) + lookups(s, 100)),  # pin, resume, read, close
    "prefix": (lambda s: s.scan(GROUP_ROWS, prefix=s.prefix(1)), prefix_scan),
    "first rows": (lambda s: s.scan(10, limit=10), first_rows),
    "last rows": (lambda s: s.scan(10, limit=10, reverse=True), first_rows),
    "full scan": (lambda s: s.scan(len(s.keys)), full_scan),
    "full scan in reverse": (lambda s: s.scan(len(s.keys), reverse=True), full_scan),
    "count": (lambda s: s.call("count"), whole_count),
    "GET": (lambda s: s.redis(gets(s.some(1))), lambda s: routed(1, 1) + lookups(s, 1)),
    "MGET": (lambda s: s.redis([(b"MGET", *s.some(100))]), lambda s: routed(1, s.nodes) + lookups(s, 100)),
}
"""Measured with the rows in each place."""

SHARED_READS = {
    "gets of tasks": (lambda s: s.gather(map(s.aio.get, s.some(100))), lambda s: direct(s.nodes)),
    "batches of tasks, routed": (
        lambda s: s.gather(s.routed.get_many(s.some(2)) for _ in range(20)),
        lambda s: routed(20, 2 * s.nodes),
    ),
    "latest rows of ten prefixes": (
        lambda s: s.call("scan_many", [*map(s.prefix, range(10))], limit=1, reverse=True),
        latest_rows,
    ),
    "pipeline of GETs": (lambda s: s.redis(gets(s.some(50))), lambda s: routed(1, s.nodes)),
    "GETs of connections": (
        lambda s: s.redis(*spread(gets(s.some(CONNECTIONS)))),
        lambda s: routed(TURNS, TURNS * s.nodes),
    ),
}
"""Measured with cached rows. Callers who wait long for the disk are separated on purpose."""

WRITES = {
    "put": (lambda s: s.call("put", s.keys[0], s.value, ttl=s.setup.ttl), lambda s: direct(1) + synced(s, 1)),
    "increment": (lambda s: s.call("incr", "counter"), lambda s: direct(1) + synced(s, 1)),
    "delete": (lambda s: (s.call("put", "k", "v"), s.call("delete", "k")), lambda s: direct(2) + synced(s, 2)),
    "batch of puts": (lambda s: put_all(s, s.some(50)), lambda s: direct(s.nodes) + synced(s, s.nodes)),
    "puts of tasks": (
        lambda s: s.gather(s.aio.put(key, "1") for key in s.some(50)),
        lambda s: direct(s.nodes) + synced(s, s.nodes),
    ),
    "increments of tasks": (
        lambda s: s.gather(s.aio.incr(f"counter-{number}") for number in range(50)),
        lambda s: direct(s.nodes) + synced(s, s.nodes),
    ),
    "transaction in one shard": (lambda s: s.transact(s.some(1), s.some(1)), lambda s: direct(1) + commit(s, 1)),
    "transaction in three shards": (
        lambda s: s.transact(s.some(3), s.some(3)),
        lambda s: direct(2 * min(3, s.nodes)) + commit(s, 3),  # reads of several nodes are checked
    ),
    "transaction that reads many shards": (lambda s: s.transact(s.some(10), [b"order"]), read_widely),
    "SET": (lambda s: s.redis(sets(s.some(1))), lambda s: routed(1, 1) + synced(s, 1)),
    "pipelines of SETs": (
        lambda s: s.redis(*spread(sets(s.some(320)))),
        lambda s: routed(CONNECTIONS, TURNS * s.nodes) + synced(s, TURNS * s.nodes) + Counter(records=TURNS * s.nodes),
    ),
    "pipeline of SETs of one key": (
        lambda s: s.redis([(b"SET", b"last-row", key) for key in s.some(50)]),
        lambda s: routed(1, 1) + synced(s, 1),
    ),
    "pipeline of SETs with a mark": (
        lambda s: s.redis(marked_sets(s.some(25))),
        lambda s: routed(1, s.nodes) + synced(s, s.nodes),
    ),
    "pipelines of SETs with one mark": (
        lambda s: s.redis(*map(marked_sets, spread(s.some(160)))),
        lambda s: routed(CONNECTIONS, TURNS * s.nodes) + synced(s, TURNS * s.nodes) + Counter(records=TURNS * s.nodes),
    ),
    "MULTI with a mark": (
        lambda s: s.redis([(b"MULTI",), *marked_sets(s.some(1) * 25), (b"EXEC",)]),
        lambda s: routed(1, 0) + commit(s, 2),
    ),
    "MULTIs with one counter": (lambda s: s.redis(*counted_blocks(s)), groups_of_nodes),
    "APPENDs to one key": (  # claim, read, commit and release for the first, and again for all others
        lambda s: s.redis(*spread([(b"APPEND", b"hot", b"+")] * CONNECTIONS)),
        lambda s: routed(8, 8) + synced(s, 2),
    ),
}
"""Measured last, since they bring rows back into the memtable."""

CALLS = READS | SHARED_READS | WRITES

NOTICED_BY = {
    "filters": ("absent keys", CACHE, "blocks"),
    "cache of rows": ("reading transaction", CACHE, "blocks"),
    "cache of blocks": ("prefix", CACHE, "blocks"),
    "cache of filters and indexes": ("batch", DISK, "indexes"),
    "packed indexes": ("batch", FULL_CACHE, "indexes"),
    "places of scans": ("full scan", FULL_CACHE, "blocks"),
    "end of the read-ahead": ("prefix", DISK, "fetched"),
    "cursors of scans": ("prefix", CACHE, "batched"),
    "direct rows": ("batch", CACHE, "routed"),
    "direct pages": ("first rows", CACHE, "routed"),
    "direct pages of one shard": ("prefix", CACHE, "routed"),
    "gets at once": ("get", CACHE, "queued"),
    "joins in the client": ("gets of tasks", CACHE, "requests"),
    "joins in the router": ("batches of tasks, routed", CACHE, "requests"),
    "combined pipelines": ("pipelines of SETs", CACHE, "records"),
    "group commit": ("increments of tasks", CACHE, "syncs"),
    "coalesced commands": ("GETs of connections", CACHE, "routed"),
    "mixed commit groups": ("MULTIs with one counter", CACHE, "routed"),
    "commit groups": ("APPENDs to one key", CACHE, "syncs"),
}
"""By accelerator: the call, the place of its rows, and the column."""
NOTICED_IN = {"direct pages of one shard": Setup("range", 2), "places of scans": Setup(shards=128)}
