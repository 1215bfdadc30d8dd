"""The stored format, and the pure rules. Never change golden_v1.jsonl: it is what programs have stored."""

import json
import math
import random
from pathlib import Path

import pytest

from shardkv import UnsupportedFormat
from shardkv.queues import format, job_changes
from shardkv.queues.arguments import RetryPolicy
from shardkv.queues.format import QueueKeys, decode_job, encode_job, queue_of
from shardkv.queues.outlook import Outlook

GOLDEN = [json.loads(line) for line in Path(__file__).with_name("golden_v1.jsonl").read_text("utf-8").splitlines()]
KEYS = QueueKeys("mail")
NOW_US = 1_800_000_000_000_000


def new_rows(payloads, *, delay=0, priority=0):
    random_bytes = bytes.fromhex("3f9a01c2d7")
    options = {"delay": delay, "priority": priority, "now_us": NOW_US, "random_bytes": random_bytes}
    return [(*change.puts[0], 1) for change in job_changes.put_jobs(KEYS, payloads, None, **options).values()]


def test_the_golden_copy_still_works(db):
    for row in GOLDEN:
        db.put(row["key"], row["value"], ttl=3600 if "expires_at_ms" in row else None)
    assert db.queue_names() == ["mail {é}"]
    queue = db.queue("mail {é}")
    assert queue.counts()[1:5] == (4, 1, 1, 1)
    assert [(job.payload, job.attempt, job.priority) for job in queue.take_many(9)] == [
        (b"a separate payload", 1, 7),
        ({"to": "ann"}, 1, 0),
        ("due\né", 3, 0),
        ("abandoned", 2, 0),
    ]
    (dead,) = queue.dead_letters()
    assert (dead.payload, dead.attempts, dead.died_at) == ({"from": "bob"}, 5, 1_800_000_060)
    assert dead.error == "KeyError: 'to'\n  File \"mail.py\""


def test_jobs_are_written_as_in_the_golden_copy_and_the_specification():
    keys = QueueKeys("mail {é}")
    for key, value in ((row["key"].encode(), row["value"].encode()) for row in GOLDEN if row["value"].startswith("[")):
        job = decode_job(key, value, 1)
        assert encode_job(job.header, job.inline) == value
        places = keys.ready_key(job.header, job.id), keys.delayed_key(job.header, job.id), keys.dead + job.id
        assert key in (*places, keys.running_key(b"0123456789abcdef", job.id))
    ((key, value, _),) = new_rows([{"to": "ann"}])
    assert f"`{key.decode()}`" in format.__doc__
    assert value.decode().replace("\n", "\n    ") in format.__doc__


@pytest.mark.parametrize("value", [b"", b"mine", b'[2,"json",0,0,0,false,""]\n1'])
def test_a_foreign_or_newer_job_is_named_and_left_alone(db, value):
    ((key, _, _),) = new_rows([1])
    db.put(key, value)
    with pytest.raises(UnsupportedFormat, match=f"{key.decode()[-24:]}.*upgrade"):
        db.queue("mail").take()
    assert list(db.scan()) == [(key, value)]


def test_damaged_rows_raise_only_unsupported_format():
    rng, ((key, value, _),) = random.Random(1), new_rows(["text"])
    refused = 0
    for _ in range(2000):
        damaged_key, damaged_value = bytearray(key), bytearray(value)
        for damaged in damaged_key, damaged_value:
            at = rng.randrange(len(damaged))
            damaged[at : at + rng.randrange(3)] = bytes(rng.choices(b'\xff\n"[,%}9-e', k=rng.randrange(3)))
        assert queue_of(bytes(damaged_key))[1] > damaged_key
        try:
            decode_job(key, bytes(damaged_value), 1)
            KEYS.place_of(bytes(damaged_key))
        except UnsupportedFormat:
            refused += 1
    assert 1000 < refused < 2000


def test_any_name_is_read_back_from_its_keys():
    rng = random.Random(2)
    for _ in range(500):
        name = "".join(rng.choices("a{}:%7B/ \0é😀", k=rng.randint(1, 8)))
        assert queue_of(QueueKeys(name).dead + b"0")[0] == name
        assert QueueKeys(name).dead.count(b"}") == 1


def test_the_backoff_doubles_up_to_its_limit():
    policy = RetryPolicy(max_attempts=None, backoff_s=1, backoff_max_s=10)
    assert [policy.pause_s(attempts, 0) for attempts in (1, 2, 3, 4, 5, 10**6)] == [1, 2, 4, 8, 10, 10]
    assert policy.pause_s(3, 0.5) == 4.5


def look(outlook, rows, *, now=0.0, chance=0.99):
    limit = outlook.start_look(1, now)
    return outlook.end_look(rows[:limit], 1, now=now, now_us=NOW_US + 10**6, chance=chance)


def test_rivals_spread_out_within_the_top_priority_and_return_to_the_first_job():
    outlook, rows = Outlook(KEYS), new_rows(range(5), priority=1) + new_rows(range(100))
    assert look(outlook, rows) == rows[:1]
    for _ in range(5):
        outlook.on_collision()
    assert look(outlook, rows) == rows[4:5]
    assert [look(outlook, rows, now=second) for second in range(20)][-1] == rows[:1]


def test_an_idle_worker_wakes_only_for_a_due_time_or_a_lease():
    outlook, ((key, _, _),) = Outlook(KEYS), new_rows(["later"], delay=61)
    outlook.start_sweep()
    outlook.end_sweep(0, math.inf, 0)
    assert (look(outlook, []), outlook.wake_at) == ([], math.inf)
    outlook.on_changes({key: True}, now=0, now_us=NOW_US)
    assert outlook.wake_at == 61
    outlook.on_changes({key: False}, now=5, now_us=NOW_US)
    assert outlook.wake_at == 6
