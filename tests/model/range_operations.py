"""Operations on ranges, reads that can be partial, and snapshots."""

import copy
import time
from contextlib import ExitStack, contextmanager, suppress

from shardkv import Overloaded
from shardkv.errors import OutcomeUnknown, SnapshotLost
from shardkv.topology.tokens import hash_token
from shardkv.wire.checks import next_prefix
from tests.model.operations import exists, get, get_versioned, operation, ttl

UNRETRIED_S = 0.4
"""Without a fault, a call that is faster than this was sent once. A busy machine can make a router seem silent."""


def _draw_range(c):
    """Return the options for a range of the caller's keys, and the keys that exist in it."""
    start, stop = sorted(c.rng.sample(c.keys, 2))
    prefix = c.rng.choice([c.prefix, c.prefix, c.prefix + b"k", c.tagged[0][:-1], c.key()])
    options = c.maybe(start=start, stop=stop)
    if prefix and (len(options) < 2 or c.rng.random() < 0.3):
        options["prefix"] = prefix
    low, high, prefix = options.get("start", b""), options.get("stop", b"\xff"), options.get("prefix", b"")
    return options, [key for key in sorted(c.rows) if low <= key < high and key.startswith(prefix)]


def _allow_open(options):
    return {} if "prefix" in options or len(options) == 2 else {"all": True}


def _available(keys, result):
    """Return the keys that a partial result does not declare missing."""

    def covers(missing, key):
        in_shard = missing.tokens is None or missing.tokens[0] <= hash_token(key) < missing.tokens[1]
        return in_shard and missing.start <= key and (missing.stop is None or key < missing.stop)

    return [key for key in keys if not any(covers(missing, key) for missing in getattr(result, "missing", ()))]


@operation
def get_many(c):
    keys, options = c.some_keys(), c.maybe_partial("get_many")
    if c.takes("get_many", "with_version"):
        options |= c.maybe(with_version=True)
    found = c.call("get_many", keys, **options)
    required = _available(keys, found)
    assert list(found) == [key for key in dict.fromkeys(keys) if key in found or key in required]
    for key, row in found.items():
        if "with_version" in options:
            c.check_versioned(key, row)
        else:
            assert row == c.value_of(key)


@operation
def scan(c):
    first_bounds, keys = _draw_range(c)
    options = first_bounds | c.maybe(limit=c.rng.randrange(5), reverse=True) | c.maybe_partial("scan")
    options |= c.maybe(keys_only=True) or c.maybe(with_ttl=True) or c.maybe(with_version=True)
    keys.sort(reverse="reverse" in options)
    scanning = c.call("scan", **options)
    found = c.drain(scanning)
    expected = _available(keys, scanning)[: options.get("limit")]
    if "keys_only" in options:
        assert found == expected
    else:
        assert [row[:2] for row in found] == [(key, c.value_of(key)) for key in expected]
    if "with_ttl" in options:
        for key, _, seconds in found:
            c.check_ttl(key, seconds)
    if "with_version" in options:
        for key, value, version in found:
            c.check_versioned(key, (value, version))
    if c.takes("scan", "cursor") and not scanning.missing:
        bounds, within = _draw_range(c) if c.rng.random() < 0.5 else (first_bounds, keys)
        bounds = bounds or ({"prefix": b""} if first_bounds else {})
        rest = c.drain(c.call("scan", cursor=scanning.cursor, keys_only=True, **bounds)) if scanning.cursor else []
        assert {*rest} <= {*within}
        assert [key for key in rest if key in keys] == [key for key in keys[len(expected) :] if key in within]


@operation
def get_range(c):
    start, last = sorted([c.key(), c.key()])
    options = c.maybe(limit=c.rng.randrange(5), reverse=True)
    keys = sorted((key for key in c.rows if start <= key <= last), reverse="reverse" in options)
    found = c.drain(c.call("get_range", start, last, **options))
    assert found == [(key, c.value_of(key)) for key in keys[: options.get("limit")]]


@operation
def count(c):
    options, keys = _draw_range(c)
    found = c.call("count", **options, **c.maybe_partial("count"))
    assert found == len(_available(keys, found))


@operation
def scan_many(c):
    spans = [tuple(sorted(c.rng.sample(c.keys, 2))) for _ in range(3)]
    keys_in = {span: [key for key in c.rows if span[0] <= key < span[1]] for span in spans}
    keys_in |= {each: [key for key in c.rows if key.startswith(each)] for each in (c.prefix, c.tagged[0][:-1], c.key())}
    options = c.maybe(limit=c.rng.randrange(5), reverse=True, keys_only=True)
    found = c.call("scan_many", [*keys_in], **options)
    for given, keys in keys_in.items():
        keys = sorted(keys, reverse="reverse" in options)[: options.get("limit")]
        assert found[given] == (keys if "keys_only" in options else [(key, c.value_of(key)) for key in keys])


@operation
def partitions(c):
    options, keys = _draw_range(c)
    parts = c.call("partitions", **options, **c.maybe(size="8K"))
    found = [row for part in parts for row in c.drain(c.call("scan_partition", part))]
    assert sorted(found) == [(key, c.value_of(key)) for key in keys]


@operation
def scan_partition(c):
    """A repeated task finds the same rows."""
    part = c.rng.choice(c.call("partitions", **_draw_range(c)[0]))
    keys = [key for key, _ in c.drain(c.call("scan_partition", part))]
    assert c.drain(c.call("scan_partition", part)) == [(key, c.value_of(key)) for key in sorted(keys)]


@operation
def delete_range(c):
    options, keys = _draw_range(c)
    deleted = c.call("delete_range", **options, **_allow_open(options))
    is_exact = c.calm and time.time() - c.started < UNRETRIED_S
    assert deleted == len(keys) if is_exact else deleted <= len(keys)
    for key in keys:
        c.wrote(key, None)


@operation
def delete_range__limited(c):
    (options, keys), limit = _draw_range(c), c.rng.randrange(4)
    try:
        deleted = c.call("delete_range", **options, limit=limit, **_allow_open(options))
    except OutcomeUnknown:
        assert not c.calm or time.time() - c.started >= UNRETRIED_S
        deleted = None
    gone = c.rows.keys() - c.drain(c.call("scan", prefix=c.prefix, keys_only=True))
    assert len(gone) <= limit and gone <= set(keys if c.partition == "hash" else keys[:limit])
    if deleted is None:  # the step may still arrive
        c.start_over(b"%s-%08x/" % (c.prefix[:-1].partition(b"-")[0], c.rng.getrandbits(32)))
        return
    assert deleted == len(gone) == min(limit, len(keys))
    for key in gone:
        c.wrote(key, None)


@contextmanager
def _inside_snapshot(c, options):
    """On a slow machine, the snapshots of all callers together can pause a node for longer than it allows."""
    with ExitStack() as stack:
        while True:
            try:
                view = stack.enter_context(c.inside(c.call("snapshot", **options)))
                break
            except Overloaded as error:
                if "for a tenth of the time" not in error.message:
                    raise
                time.sleep(error.detail["retry_after_ms"] / 1000)
        yield view


@operation
def snapshot(c):
    """A fault may end the snapshot of a cluster."""
    options = c.maybe(start=c.prefix, stop=next_prefix(c.prefix), prefix=c.prefix, keep=600) if c.partition else {}
    options |= c.maybe(spare=True) if c.partition else {}
    with suppress(*() if c.calm else [SnapshotLost]), _inside_snapshot(c, options) as view:
        earlier = copy.copy(c)
        earlier.db, earlier.rows = view, copy.deepcopy(c.rows)
        earlier.check_ttl = lambda key, seconds: None  # its clock stands still
        earlier.check_new_version = lambda key, version: None
        delete_range(c)
        c.refill()
        for read in (get, get_versioned, exists, ttl, get_many, scan, scan_many, get_range, count):
            if hasattr(view, read.__name__):
                read(earlier)
