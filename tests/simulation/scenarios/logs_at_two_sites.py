"""A log on a standby, through a switch of sites, and through a promotion that loses its last entries."""

import time
from contextlib import suppress

from shardkv import OutcomeUnknown, TryAgain
from shardkv.standby.writer import SoleWriter
from tests.simulation.sites import Sites
from tests.simulation.story import expect
from tests.simulation.world.scheduler import rng, run

LOG = b"log:{sites}:"


def _append(db, count):
    """Return the keys of that many acknowledged entries."""
    keys = []
    for _ in range(count + 20):
        with suppress(TryAgain, OutcomeUnknown):
            keys.append(db.append(LOG, b""))
        if len(keys) == count:
            return keys
    raise AssertionError("No site takes appends.")


def _after(db, key):
    return [*db.scan(key + b"\0", prefix=LOG, keys_only=True)]


def _raise_versions(site):
    """Restarts raise the terms of a site, so that its versions are ahead of the other's."""
    for _ in range(3):
        for node in site.cluster.nodes:
            site.faults.kill(node, 0.1)
        run(1)
        site.admin.wait_ready(timeout=30)


def log_is_tailed_on_a_standby():
    """The applier writes the later entry of a moment first. A plain scan skips the earlier one, unlike a snapshot."""
    s = Sites()
    write, paused = SoleWriter.write, []

    def write_last_first(writer, keyspace, changes):
        SoleWriter.write = write
        *earlier, last = sorted(changes, key=lambda change: change[1])
        write(writer, keyspace, [last])
        paused.append(True)
        time.sleep(2)
        write(writer, keyspace, earlier)

    SoleWriter.write = write_last_first
    keys = [entry.key for entry in s.east.db.transact(lambda tx: [tx.append(LOG, b""), tx.append(LOG, b"")])]
    s.wait(lambda: paused)
    assert _after(s.west.db, b"") == keys[1:]
    seen = [b""]
    for _ in range(2):
        with s.west.db.snapshot(prefix=LOG) as snapshot:
            seen += _after(snapshot, seen[-1])
        keys += _append(s.east.db, 2)
        s.wait_current(s.west)
    s.east.lose()
    s.west.admin.promote_standby()
    keys += _append(s.west.db, 2)
    expect(seen[1:] + _after(s.west.db, seen[-1]) == keys, "The reader of a standby has missed an entry.")
    return s


def log_is_tailed_through_switches():
    s = Sites(is_large=rng.random() < 0.3)
    s.prepare_switch()
    with s.client() as db:
        acknowledged = _append(db, 1)
        seen = _after(db, b"")
        for source in s.east, s.west:
            _raise_versions(source)
            acknowledged += _append(db, 2)
            seen += _after(db, seen[-1])
            source.other.admin.switch_standby(source.admin)
            acknowledged += _append(db, 2)
            seen += _after(db, seen[-1])
        expect(seen == _after(db, b"") and {*acknowledged} <= {*seen}, "The reader of a log has missed an entry.")
    return s


def promotion_loses_entries_that_a_reader_has_seen():
    """The reader continues as the manual says: from its stored key, or from the last entry that still exists."""
    s = Sites()
    with s.client() as db:
        _raise_versions(s.east)
        seen = _append(db, 2)
        db.put("reader", seen[-1])
        s.wait_current(s.west)
        s.east.follower.kill()
        _raise_versions(s.east)
        seen += _append(db, 2)
        db.put("reader", seen[-1])
        s.east.lose()
        s.west.admin.promote_standby()
        new = _append(db, 2)
        surviving = [key for key in seen if db.exists(key)]
        assert surviving == seen[:2]
        for last in db.get("reader"), surviving[-1]:
            expect({*new} <= {*_after(db, last)}, "After a promotion, the reader of a log misses new entries.")
    return s
