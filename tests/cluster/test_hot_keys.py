"""`cluster hot` on a real cluster."""

import json
from contextlib import suppress
from itertools import combinations, product

import pytest

from shardkv import Admin, ConditionFailed, InvalidArgument, UnknownKeyspace
from shardkv.wire.spans import next_prefix, prefix_of_range
from tests.shardkv.conftest import run  # noqa: F401
from tests.worlds.waiting import first_result
from tests.worlds.web import repeating

SECONDS = 0.2


def hot_keys_with(admin, wanted, *arguments, **options):
    """Return the first sample that has all the wanted keys. On a busy machine, a short one may miss some."""

    def attempt():
        found = admin.hot_keys(*arguments, seconds=SECONDS, **options)
        return wanted <= {each.key for each in found.keys_by_calls} and found

    return first_result(attempt, what=f"a sample with {wanted}")


@pytest.mark.parametrize("direct", [True, False])
def test_every_kind_of_call_is_seen_and_no_other_keyspace(shared_cluster, direct):
    keyspace = shared_cluster.new_keyspace(shards=3)
    with (
        shared_cluster.client(keyspace=keyspace, direct=direct) as db,
        shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), direct=direct) as other,
        Admin(shared_cluster.address) as admin,
    ):
        db.put_many({"got": "x" * 50_000, "scanned": "x", "many": "x", "taken": "x"})

        def calls(stop):
            db.get("got")
            db.put("put", "x")
            db.get_many(["batch:1", "batch:2"])
            list(db.scan(prefix="scanned"))
            db.scan_many(["many", "none"])
            db.transact(lambda tx: tx.put("committed", "x"))
            with suppress(ConditionFailed):
                db.put("taken", "x", if_absent=True)
            other.put("elsewhere", "x")

        reads, writes = {b"got", b"batch:1", b"batch:2", b"scanned", b"many"}, {b"put", b"committed", b"taken"}
        with repeating(calls):
            found = hot_keys_with(admin, reads | writes, keyspace)
    assert {each.key for each in found.keys_by_calls if each.reads_s} == reads
    assert {each.key for each in found.keys_by_calls if each.writes_s} == writes
    largest = found.keys_by_bytes[0]
    assert (largest.key, largest.bytes_s) == (b"got", pytest.approx(50_003 * largest.reads_s))
    assert ([each.key for each in found.prefixes_by_calls], found.silent) == ([b"batch:"], {})


def test_all_keyspaces_are_sampled_and_each_row_of_a_range_or_snapshot_counts(shared_cluster):
    first, second = shared_cluster.new_keyspace(shards=2), shared_cluster.new_keyspace("range", shards=1)
    with (
        shared_cluster.client(keyspace=first) as db,
        shared_cluster.client(keyspace=second) as other,
        Admin(shared_cluster.address) as admin,
    ):
        db.put_many({f"{prefix}{number}": "x" for prefix in ("report", "old:") for number in range(50)})

        def calls(stop):
            db.count(prefix="report")
            view.count(prefix="old:")
            view.get("pinned")
            other.put("report1", "x")
            other.delete_range(prefix="report")

        def complete_sample():
            found = admin.hot_keys(seconds=SECONDS, limit=100)
            prefixes = {(each.keyspace, each.key): each for each in found.prefixes_by_calls}
            keys = {(each.keyspace, each.key) for each in found.keys_by_calls}
            has_keys = keys >= {(first, b"pinned"), (second, b"report1")}
            return (
                has_keys and prefixes.keys() >= {(first, b"report"), (first, b"old:"), (second, b"report")} and prefixes
            )

        with db.snapshot() as view, repeating(calls):
            prefixes = first_result(complete_sample)
    assert prefixes[first, b"report"].reads_s > 5 * prefixes[second, b"report"].writes_s > 0


def test_a_count_of_many_shards_is_seen_in_each(shared_cluster):
    keyspace = shared_cluster.new_keyspace(shards=8)
    with shared_cluster.client(keyspace=keyspace) as db, Admin(shared_cluster.address) as admin:
        db.put_many({f"report:{number}": "x" for number in range(400)})
        last = admin.shards(keyspace)[-1].id
        with repeating(lambda stop: db.count(prefix="report:")):
            found = first_result(lambda: admin.hot_keys(shard=last, seconds=SECONDS).prefixes_by_calls, timeout_s=10)
    assert [each.key for each in found] == [b"report:"]


def test_the_prefix_of_a_range_is_that_of_all_its_keys():
    keys = sorted(bytes(key) for length in range(4) for key in product(b"ab\xff", repeat=length))
    for start, stop in combinations(keys, 2):
        prefix = prefix_of_range(start, stop)
        assert all(key.startswith(prefix) for key in keys if start <= key < stop)
    assert [prefix_of_range(key + b"a", next_prefix(key)) for key in keys[1:14]] == keys[1:14]


def test_the_command_prints_the_whole_keys_of_one_shard_as_text(shared_cluster, run):  # noqa: F811
    keyspace = shared_cluster.new_keyspace("range", shards=2)
    key = b"\x01\x1b[2J\n\xc2\x9b\xff" + b"x" * 500
    with shared_cluster.client(keyspace=keyspace) as db, Admin(shared_cluster.address) as admin:
        first = admin.shards(keyspace)[0].id
        hot = ("--router", shared_cluster.address, "cluster", "hot", "--shard", str(first), "--seconds", str(SECONDS))
        assert "had no calls" in run(*hot).text
        with repeating(lambda stop: db.get_many([key, b"\xff-in-the-other-shard"])):
            text = first_result(lambda: "Keys by calls" in (text := run(*hot).text) and text)
            [listed] = first_result(lambda: json.loads(run(*hot, "--json").text)["keys_by_calls"])
    assert r"\x01\x1b[2J\n\u009b\xff" + "x" * 500 + "\n" in text
    assert text.replace("\n", "").isprintable() and "other" not in text
    assert (listed["shard"], listed["key_b64"][:8], listed["writes_s"]) == (first, "ARtbMkoK", 0)


@pytest.mark.parametrize("direct", [True, False])
def test_keys_are_ranked_by_their_conflicts(shared_cluster, run, direct):  # noqa: F811
    def overtaken(tx, key, runs):
        tx.get_many([key, *(f"bystander:{number}" for number in range(9))])
        if not runs:
            runs.append(db.put_many({key: "x", "later": "x"}))
        if key == "before-commit":
            tx.get("later")
        tx.put("written", "x")

    def calls(stop):
        for key in ("at-commit", "before-commit"):
            db.transact(overtaken, key, [])
        for client, key in [(db, "taken")] * 3 + [(other, "elsewhere")]:
            with suppress(ConditionFailed):
                client.put(key, "x", if_absent=True)

    def long_sample():
        found = admin.hot_keys(keyspace, seconds=next(longer, 3))
        counts = {each.key: round(each.conflicts_s * found.seconds) for each in found.keys_by_conflicts}
        assert counts.keys() <= {b"taken", b"at-commit", b"before-commit"} and found.has_all_conflicts
        is_even = len(counts) == 3 and counts[b"at-commit"] == counts[b"before-commit"]  # each counts once
        return is_even and found.keys_by_conflicts[0].key == b"taken"

    longer = iter([0.3, 0.3, 0.3, 1, 1, 1])  # for a busy machine
    keyspace = shared_cluster.new_keyspace(shards=6)
    hot = ("--router", shared_cluster.address, "cluster", "hot", "--keyspace", keyspace, "--seconds", str(SECONDS))
    with (
        shared_cluster.client(keyspace=keyspace, direct=direct) as db,
        shared_cluster.client(keyspace=shared_cluster.new_keyspace(shards=3), direct=direct) as other,
        Admin(shared_cluster.address) as admin,
        repeating(calls),
    ):
        first_result(long_sample, timeout_s=50)
        first_result(lambda: "taken" in run(*hot).text.partition("Keys by conflicts")[2])
        [listed] = first_result(lambda: json.loads(run(*hot, "-n", "1", "--json").text)["keys_by_conflicts"])
    assert listed.keys() >= {"key", "conflicts_s", "shard"}


def test_a_very_long_key_is_whole_only_in_json(shared_cluster, run):  # noqa: F811
    keyspace, key = shared_cluster.new_keyspace(shards=1), "x" * 59_997 + "end"
    hot = ("--router", shared_cluster.address, "cluster", "hot", "--keyspace", keyspace, "--seconds", str(SECONDS))
    with shared_cluster.client(keyspace=keyspace) as db, repeating(lambda stop: db.get(key)):
        text = first_result(lambda: "Keys by calls" in (text := run(*hot).text) and text)
        [listed] = first_result(lambda: json.loads(run(*hot, "--json").text)["keys_by_calls"])
    assert "xend (60,000 bytes)" in text and len(text) < 2000
    assert listed["key"] == key


def test_bad_arguments_are_refused(shared_cluster):
    with Admin(shared_cluster.address) as admin:
        with pytest.raises(UnknownKeyspace):
            admin.hot_keys("no-such-keyspace")
        of_default = admin.shards("default")[0].id
        for wrong in {"shard": 10**9}, {"seconds": 0}, {"seconds": float("nan")}, {"seconds": 1e9}, {"limit": 0}:
            with pytest.raises(InvalidArgument):
                admin.hot_keys(**wrong)
        with pytest.raises(InvalidArgument, match="in keyspace"):
            admin.hot_keys(shared_cluster.new_keyspace(shards=1), shard=of_default)
