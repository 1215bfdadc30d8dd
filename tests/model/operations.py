"""Operations on keys. Each draws its arguments, makes its call, checks the answer, and updates the model."""

import contextlib
import inspect
import re

import pytest

from shardkv import WriteBatch
from shardkv.errors import ConditionFailed, InvalidNumber, LockHeld
from tests.model.caller import signature

OPERATIONS = {}
NOT_DATA = {"close", "ping", "status", "open", "on_fork", "stats"}
"""Public methods that neither read nor write keys."""
LAYERS = {"table", "queue", "queue_names", "topic", "subscribe", "log"}
"""They are built on the other methods. tests/simulation checks them under faults."""


def operation(function):
    """Register an operation. It is named after its method; a variant is named `method__variant`."""
    OPERATIONS[function.__name__] = function
    return function


def operations_of(kind):
    return [function for name, function in OPERATIONS.items() if hasattr(kind, name.partition("__")[0])]


def unused(kind, used):
    """Return the (method, parameter) pairs of a class's public data methods that are not in `used`."""
    methods = {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")} - NOT_DATA - LAYERS
    return {(method, name) for method in methods for name in signature(kind, method).parameters} - used


def refused_unless(holds, error=ConditionFailed):
    return contextlib.nullcontext() if holds else pytest.raises(error)


@operation
def put(c):
    key, value, options = c.key(), c.value(), c.maybe(ttl=c.ttl())
    c.wrote(key, value, version=c.call("put", key, value, **options), **options)


@operation
def put__conditional(c):
    key, value, options = c.key(), c.value(), c.maybe(ttl=c.ttl())
    version, holds = c.condition(key)
    condition = (version == 0 and c.maybe(if_absent=True)) or {"if_version": version}
    with refused_unless(holds):
        c.wrote(key, value, version=c.call("put", key, value, **condition, **options), **options)


@operation
def put__keeping_ttl(c):
    key, value = c.key(), c.value()
    version, holds = c.condition(key)
    condition = c.maybe(if_version=version)
    with refused_unless(holds or not condition):
        before = c.rows.get(key)
        c.wrote(key, value, version=c.call("put", key, value, keep_ttl=True, **condition))
        if before is not None:
            c.rows[key].expiry = before.expiry


@operation
def get(c):
    key, options = c.key(), c.maybe(default="none", with_version=True)
    found = c.call("get", key, **options)
    if "with_version" in options:
        c.check_versioned(key, found, options.get("default"))
    else:
        assert found == c.value_of(key, options.get("default"))


@operation
def get_versioned(c):
    key = c.key()
    c.check_versioned(key, c.call("get_versioned", key))


@operation
def exists(c):
    key = c.key()
    assert c.call("exists", key) is (key in c.rows)


@operation
def ttl(c):
    key = c.key()
    found = c.call("ttl", key)
    assert (found is not None) == (key in c.rows)
    if found is not None:
        c.check_ttl(key, found)


@operation
def delete(c):
    keys = [c.key() for _ in range(c.rng.choice([1, 1, 3]))]
    version, holds = c.condition(keys[0])
    options = c.maybe(if_version=version) if len(keys) == 1 else {}
    with refused_unless(holds or not options):
        assert c.call("delete", *keys, **options) == len(c.rows.keys() & keys)
        for key in keys:
            c.wrote(key, None)


@operation
def pop(c):
    key, options = c.key(), c.maybe(default="none")
    assert c.call("pop", key, **options) == c.value_of(key, **options)
    c.wrote(key, None)


@operation
def incr(c):
    key = c.key()
    options = c.maybe(by=c.rng.randint(-9, 9)) | (c.maybe(ttl=c.ttl()) or c.maybe(ttl_if_new=c.ttl()))
    before, number = c.rows.get(key), c.value_of(key, b"0")
    with refused_unless(re.fullmatch(rb"-?\d+", number), InvalidNumber):
        total = c.call("incr", key, **options)
        assert total == int(number) + options.get("by", 1)
        if before is None or "ttl" in options:
            c.wrote(key, b"%d" % total, options.get("ttl") or options.get("ttl_if_new"))
        else:
            before.value, before.version = b"%d" % total, None


@operation
def expire(c):
    key, seconds = c.key(), c.ttl()
    assert c.call("expire", key, seconds) is (key in c.rows)
    c.wrote(key, c.value_of(key), seconds)


@operation
def persist(c):
    key = c.key()
    assert c.call("persist", key) is (key in c.rows)
    c.wrote(key, c.value_of(key))


@operation
def lock(c):
    name = c.prefix + b"lock"
    with c.inside(c.call("lock", name, ttl=1000, wait=0, **c.maybe(auto_extend=c.rng.random() < 0.5))) as held:
        c.check_new_version(name, held.fence)
        with pytest.raises(LockHeld):
            c.wait(c.call("lock", name, ttl=1000, wait=0).acquire())
        c.wait(held.extend(2000))
        assert 1000 < c.call("ttl", name) <= 2001


@operation
def watch(c):
    """List the rows of a key or range. Then write that key, and find the write from the cursor."""
    key, value, options, rows = c.key(), c.value(), c.maybe(keys_only=True), {}
    keys = c.rng.choice([{"key": key}, {"prefix": c.prefix}, {"start": key, "stop": key + b"\0"}])

    def expected(found):
        return None if options else found

    with c.inside(c.call("watch", **keys, initial=True, **options, **c.maybe(keep=600))) as listing:
        while (event := c.wait(listing.poll(limit=1))[0]).kind != "ready":
            rows |= {event.key: event.value} if event.kind == "put" else {}
    assert rows == {each: expected(row.value) for each, row in c.rows.items() if each == key or "prefix" in keys}
    c.wrote(key, value, version=(version := c.call("put", key, value)))
    with c.inside(c.call("watch", **keys, cursor=listing.cursor, **options)) as resumed:
        while (event := c.wait(resumed.poll(limit=1))[0]).kind == "expire":
            assert event.key == key or event.key not in c.rows
    assert (event.kind, event.key, event.value, event.version) == ("put", key, expected(value), version)


@operation
def put_many(c):
    pairs, options = {key: c.value() for key in c.some_keys()}, c.maybe(ttl=c.ttl())
    version = c.call("put_many", pairs, **options)
    for key, value in pairs.items():
        c.wrote(key, value, version=version, **options)


@operation
def batch_put(c):
    keys, common = c.some_keys(), c.rng.choice([None, c.ttl(), "each"])
    values, ttls = [c.value() for _ in keys], [c.ttl() if common == "each" else common for _ in keys]
    version = c.call("batch_put", keys, values, ttl=ttls if common == "each" else common)
    for key, place in {key: place for place, key in enumerate(keys)}.items():
        c.wrote(key, values[place], ttls[place], version)


@operation
def delete_many(c):
    keys = c.some_keys()
    assert c.call("delete_many", keys) == len(c.rows.keys() & keys)
    for key in keys:
        c.wrote(key, None)


def _draw_batch(c):
    """Return the changes and options of a batch, and whether its conditions hold."""
    conditions = {key: c.condition(key) for key in c.rng.sample(c.tagged, c.rng.choice([0, 0, 1, 2]))}
    keys = [c.tagged[0], *c.some_keys(c.tagged)] if conditions else c.some_keys()
    changes = [(key, (c.rng.choice([c.value(), c.value(), None]), c.rng.choice([None, c.ttl()]))) for key in keys]
    options = {"if_versions": {key: version for key, (version, _) in conditions.items()}} if conditions else {}
    return changes, options | {"atomic": False}, all(holds for _, holds in conditions.values())


def _fill(batch, changes):
    for key, (value, seconds) in changes:
        if value is None:
            batch.delete(key)
        else:
            batch.put(key, value, ttl=seconds)
    return batch


@operation
def write__per_shard(c):
    changes, options, holds = _draw_batch(c)
    with refused_unless(holds):
        version = c.call("write", _fill(WriteBatch(codec=c.codec), changes), **options)
        if c.partition and (c.calm or "if_versions" in options):
            assert (version is not None) == (len({c.shard_of(key) for key, _ in changes}) == 1)
        for key, change in dict(changes).items():
            c.wrote(key, *change, version)


@operation
def batch__per_shard(c):
    changes, options, holds = _draw_batch(c)
    with refused_unless(holds):
        with c.inside(c.call("batch", **options)) as collected:
            _fill(collected, changes)
        for key, change in changes:
            c.wrote(key, *change)
