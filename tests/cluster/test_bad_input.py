"""Bad input from users: one clear sentence, nothing lost, nothing crashed, and an end in time."""

import random
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from shardkv import Client, WriteBatch
from shardkv.errors import (
    BatchTooLarge,
    InvalidKey,
    InvalidRange,
    KeyTooLarge,
    RouterUnavailable,
    UnknownKeyspace,
    ValueTooLarge,
)
from tests.cluster.refusals import refusal
from tests.cluster.strangers import unharmed
from tests.worlds.cluster import ClusterWorld, shardkv
from tests.worlds.commands import forked_command
from tests.worlds.ports import free_port

KIB, MIB = 1024, 1024 * 1024
KEY_MAX, VALUE_MAX = 64 * KIB, 16 * MIB
OPERATIONS_MAX = 10_000


@pytest.fixture(scope="module")
def keyspace(shared_cluster: ClusterWorld) -> str:
    """A range keyspace, for the order of keys."""
    return shared_cluster.new_keyspace("range", shards=4)


@pytest.fixture
def db(shared_cluster: ClusterWorld, keyspace: str) -> Iterator[Client[bytes]]:
    with unharmed(shared_cluster), shared_cluster.client(timeout=20, keyspace=keyspace) as client:
        yield client


# Keys, values, batches


def test_an_empty_key_is_refused_wherever_it_comes(db: Client[bytes]) -> None:
    batch = WriteBatch()
    bad: dict[str, Any] = {"beside": "value", "": "value"}
    for call in (
        lambda: db.put("", "value"),
        lambda: db.get(b""),
        lambda: db.delete(""),
        lambda: db.put_many(bad),
        lambda: db.get_many(["beside", ""]),
        lambda: db.delete_many(["before", ""]),
        lambda: batch.put("", "value") or db.write(batch),  # type: ignore[func-returns-value]
    ):
        assert "Keys must not be empty" in refusal(call, InvalidKey)
    assert db.get("beside") is None


def test_keys_and_values_up_to_the_limit_are_stored_and_past_it_refused(db: Client[bytes]) -> None:
    rng = random.Random(1)
    key, value = b"limit:" + b"\xff" * (KEY_MAX - 6), rng.randbytes(VALUE_MAX)
    db.put(key, value)
    db.put("limit:0", "small")
    assert db.get(key) == value
    assert str(KEY_MAX) in refusal(lambda: db.put(key + b"x", b"lost"), KeyTooLarge)
    assert str(KEY_MAX) in refusal(lambda: db.get(key + b"x"), KeyTooLarge)
    assert str(VALUE_MAX) in refusal(lambda: db.put(key, value + b"x"), ValueTooLarge)
    assert str(VALUE_MAX) in refusal(lambda: db.put_many({b"limit:1": b"lost", key: value + b"x"}), ValueTooLarge)
    assert list(db.scan(prefix="limit:")) == [(b"limit:0", b"small"), (key, value)]
    assert list(db.scan(prefix="limit:", reverse=True, keys_only=True)) == [key, b"limit:0"]
    assert list(db.get_range(key, key)) == [(key, value)]
    assert db.delete_many([key, "limit:0"]) == 2


def test_a_batch_over_the_limits_is_refused_whole(db: Client[bytes]) -> None:
    many, large = WriteBatch(), WriteBatch()
    for number in range(OPERATIONS_MAX + 1):
        many.put(f"whole:{number}", "x")
    for number in range(3):
        large.put(f"whole:{number}", bytes(15 * MIB))
    for batch in (many, large):
        message = refusal(lambda batch=batch: db.write(batch), BatchTooLarge)  # type: ignore[misc]
        assert "put_many" in message
    assert list(db.scan(prefix="whole:")) == []


@pytest.mark.long  # with the small limits of test_bad_starts.py by default
def test_many_pairs_are_split_and_all_arrive(db: Client[bytes]) -> None:
    pairs = {f"split:{number:05}".encode(): b"%d" % number for number in range(50_000)}
    db.put_many(pairs)
    assert db.get_many(pairs) == pairs
    assert dict(db.scan(prefix="split:")) == pairs
    assert db.delete_many([*pairs, b"split:none"]) == len(pairs)
    assert list(db.scan(prefix="split:", limit=1)) == []


@pytest.mark.long  # with the small limits of test_bad_starts.py by default
def test_a_reply_larger_than_a_frame_arrives_in_parts(db: Client[bytes]) -> None:
    pairs = {b"large:%d" % number: bytes([number]) * (12 * MIB) for number in range(4)}
    db.put_many(pairs)
    assert db.get_many(pairs) == pairs
    assert dict(db.scan(prefix="large:")) == pairs
    assert [key for key, _ in db.scan(prefix="large:", reverse=True)] == sorted(pairs, reverse=True)
    db.delete_many(pairs)


def test_nothing_at_all_is_fine(db: Client[bytes]) -> None:
    db.put_many({})
    db.batch_put([], [])
    with db.batch():
        pass
    assert db.get_many([]) == {}
    assert db.delete_many([]) == 0
    assert db.delete_many(["nobody", "nobody", "none"]) == 0
    assert list(db.scan("b", "b")) == list(db.scan("b", "b", reverse=True)) == list(db.scan(limit=0)) == []


def test_a_batch_that_ends_in_an_exception_applies_nothing(db: Client[bytes]) -> None:
    with pytest.raises(ZeroDivisionError), db.batch() as batch:
        batch.put("never", "x")
        raise ZeroDivisionError
    assert db.get("never") is None


NO_TEXT = [None, 1, 1.5, True, [], {}, ("a",), pytest.param(object(), id="object"), "\ud800"]


@pytest.mark.parametrize("bad", NO_TEXT, ids=repr)
def test_wrong_types_are_refused(db: Client[bytes], bad: Any) -> None:
    for call in (
        lambda: db.put(bad, "value"),
        lambda: db.put("wrong", bad),
        lambda: db.get(bad),
        lambda: db.delete(bad),
        lambda: db.get_many([bad]),
        lambda: db.delete_many([bad]),
        lambda: db.batch_put(["wrong"], [bad]),
        lambda: list(db.scan(bad)),
        lambda: list(db.get_range("a", bad)),
    ):
        refusal(call)
    assert db.get("wrong") is None


def test_wrong_collections_numbers_and_bounds_are_refused(db: Client[bytes]) -> None:
    anything: Any = db
    for call in (
        lambda: anything.put_many([("wrong", "x")]),
        lambda: anything.put_many(None),
        lambda: anything.get_many("several"),
        lambda: anything.get_many(None),
        lambda: anything.delete_many(b"several"),
        lambda: anything.batch_put("ab", "cd"),
        lambda: anything.batch_put(["wrong", "b"], ["x"]),
        lambda: anything.write({"wrong": "x"}),
        *[lambda limit=limit: list(anything.scan(limit=limit)) for limit in (-1, 1.5, "1")],
        *[
            lambda timeout=timeout: anything.get("a", timeout=timeout)
            for timeout in (0, -1, "5", float("nan"), float("inf"), True)
        ],
    ):
        refusal(call)
    for reverse in (False, True):
        refusal(lambda reverse=reverse: list(db.scan("b", "a", reverse=reverse)), InvalidRange)  # type: ignore[misc]
    assert db.get("wrong") is None


def test_a_generator_is_as_good_as_a_list(db: Client[bytes]) -> None:
    db.put_many({"many:1": "1", "many:2": "2"})
    assert db.get_many(f"many:{number}" for number in (2, 1)) == {"many:2": b"2", "many:1": b"1"}
    assert db.get_many(["many:1", "many:0", "many:1"]) == {"many:1": b"1", "many:0": None}
    assert db.delete_many(f"many:{number}" for number in (1, 2, 1)) == 2


def test_odd_keys_keep_their_order(db: Client[bytes]) -> None:
    long = b"odd:" + b"p" * 60_000
    keys = [b"odd:\x00", b"odd:\x00\x00", b"odd:", b"odd:\xff", b"odd:\xff\xff", b"odd:{tag}", b"odd:{tag}:1", b"odd:{"]
    keys += [
        b"odd:}{",
        b"odd:{}",
        "odd:ключ".encode(),
        "odd:\u00e9".encode(),
        "odd:e\u0301".encode(),
        b"odd:\n\t '\"\\",
    ]
    keys += [long, long + b"\x00", long + b"a", long + b"b", long[:-1]]
    pairs = {key: b"%d" % number for number, key in enumerate(keys)}
    db.put_many(pairs)
    assert db.get_many(keys) == pairs
    assert list(db.scan(prefix="odd:")) == sorted(pairs.items())
    assert list(db.scan(prefix="odd:", reverse=True)) == sorted(pairs.items(), reverse=True)
    found, start = [], b"odd:"
    while page := list(db.scan(start, b"odd;", limit=1, keys_only=True)):
        found += page
        start = page[0] + b"\x00"
    assert found == sorted(keys)
    assert [key for key, _ in db.get_range(long, long + b"a")] == [long, long + b"\x00", long + b"a"]
    assert db.delete_many(keys) == len(keys)


def test_an_unknown_keyspace_is_named(shared_cluster: ClusterWorld) -> None:
    for name in ("nowhere", "a\0b", "ключ", "k" * 255):
        with unharmed(shared_cluster), shared_cluster.client(timeout=5, keyspace=name) as db:
            for call in (lambda: db.get("a"), lambda: db.put("a", "x"), lambda: list(db.scan())):
                assert "default" in refusal(call, UnknownKeyspace)
    for bad in ("", None, 5, "k" * 256):
        refusal(lambda bad=bad: shared_cluster.client(keyspace=bad))  # type: ignore[misc]


@pytest.mark.parametrize("bad", ["", 5, "here", "127.0.0.1", "127.0.0.1:", "127.0.0.1:99999", ":7400", []])
def test_an_address_that_is_none_is_refused_at_once(bad: Any) -> None:
    assert "127.0.0.1:7400" in refusal(lambda: Client(bad))


def test_a_router_that_is_not_there_is_named_in_time() -> None:
    address = f"127.0.0.1:{free_port()}"
    with Client(address, timeout=0.2) as db:
        for call in (lambda: db.get("a"), lambda: db.put("a", "x"), lambda: list(db.scan()), lambda: db.ping()):
            with pytest.raises(RouterUnavailable, match=address):
                call()


def test_bytes_that_are_no_text_are_kept_when_text_was_wanted(shared_cluster: ClusterWorld) -> None:
    with unharmed(shared_cluster), shared_cluster.client(decode_responses=True) as db, shared_cluster.client() as raw:
        db.put("binary", b"\xff\xfe")
        assert "decode_responses" in refusal(lambda: db.get("binary"))
        assert raw.get("binary") == b"\xff\xfe"


# The command line


@pytest.fixture(scope="module", autouse=True)
def waiting() -> Iterator[subprocess.Popen[str]]:
    """A command that looks for a router that is not there, meanwhile."""
    found = subprocess.Popen(
        shardkv("--router", f"127.0.0.1:{free_port()}", "get", "a"), stderr=subprocess.PIPE, text=True
    )
    with found:
        yield found


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (["put", "", "x"], 2, "Keys must not be empty"),
        (["put", "a"], 2, "VALUE"),
        (["get", "nobody"], 1, "nobody"),
        (["delete", "nobody"], 1, "nobody"),
        (["scan", "b", "a"], 2, "after STOP a"),
        (["scan", "--limit", "-1"], 2, "--limit"),
        (["frob"], 2, "frob"),
        (["--keyspace", "nowhere", "get", "a"], 2, "nowhere"),
        (["import", "/no/such/file"], 2, "/no/such/file"),
    ],
)
def test_commands_say_what_is_wrong(shared_cluster: ClusterWorld, arguments: list[str], code: int, said: str) -> None:
    with unharmed(shared_cluster):
        got, printed = forked_command("--router", shared_cluster.address, *arguments)
        assert (got, said in printed) == (code, True), printed


def test_an_export_that_cannot_be_written_says_so(shared_cluster: ClusterWorld) -> None:
    code, printed = forked_command("--router", shared_cluster.address, "export", "/proc/no-such-file")
    assert code == 2, printed


def test_a_router_that_is_none_is_refused_by_commands() -> None:
    assert forked_command("--router", "here", "get", "a")[0] == 2


def test_a_command_without_a_router_ends_by_itself(waiting: subprocess.Popen[str]) -> None:
    _, said = waiting.communicate(timeout=30)
    assert waiting.returncode == 3
    assert "shardkv cluster up" in said
    assert "Traceback" not in said
