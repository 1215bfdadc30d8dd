"""The stored format, and the pure rules. Never change the golden copies: they are what programs have stored."""

import json
import math
import random
from pathlib import Path

import msgspec
import pytest

from shardkv import Periodic, UnsupportedFormat
from shardkv.queues import format, job_changes
from shardkv.queues.arguments import RetryPolicy
from shardkv.queues.format import QueueKeys, decode_job, encode_job, new_token, queue_of
from shardkv.queues.poll_schedule import PollSchedule


def golden(number):
    lines = Path(__file__).with_name(f"golden_v{number}.jsonl").read_text("utf-8").splitlines()
    return [json.loads(line) for line in lines]


def load(db, number):
    for row in golden(number):
        db.put(row["key"], row["value"], ttl=3600 if "expires_at_ms" in row else None)


KEYS = QueueKeys("mail")
NOW_US = 1_800_000_000_000_000


def new_rows(payloads, *, delay=0, priority=0):
    random_bytes = bytes.fromhex("3f9a01c2d7")
    options = {"delay": delay, "priority": priority, "now_us": NOW_US, "random_bytes": random_bytes}
    return [(*change.puts[0], 1) for change in job_changes.put_jobs(KEYS, payloads, None, **options).values()]


def test_the_golden_copy_of_format_4_is_written_and_works_also_for_format_3(db):
    [row] = golden(4)
    job = decode_job(row["key"].encode(), row["value"].encode(), 1)
    assert job.header.trace and encode_job(job.header, job.inline).decode() == row["value"]
    header_3 = msgspec.defstruct("Header", format.JobHeader.__struct_fields__[:11], array_like=True)
    assert msgspec.json.decode(row["value"].partition("\n")[0], type=header_3).format == 1
    load(db, 4)
    assert db.queue("mail").take().payload == "traced"


def test_the_golden_copy_of_format_3_still_works(db):
    load(db, 3)
    queue = db.queue("mail")
    assert queue.put("again", unique="ann", unique_while="waiting") == "060a24181e4000c13ee65c87"
    assert queue.find("060a24181e40005d224d7ce5").error == "OSError: down"
    queue.put_periodic(Periodic("daily", "report", cron="0 6 * * *", timezone="Europe/Berlin", overlap=False))
    assert [job.payload for job in queue.take_many(9)] == ["sync", "failed", "report"]


def test_the_golden_copy_of_format_2_still_works(db):
    load(db, 2)
    queue = db.queue("mail")
    assert (db.queue_names(), queue.counts()[1:5]) == (["mail"], (3, 0, 1, 0))
    assert queue.put("again", unique="order 7") == "05af3107a40001aaaaaaaaaa"
    assert queue.find("05af3107a40002aaaaaaaaaa").attempts == 1
    queue.put_periodic(Periodic("daily é", "report", every=86400))
    assert [(job.payload, job.attempt, job.interruptions) for job in queue.take_many(9)] == [
        ("unique", 2, 3),
        ("died alone", 2, 0),
        ("died in a batch", 2, 1),
        ("report", 1, 0),
    ]


def test_the_golden_copy_of_format_1_still_works(db):
    load(db, 1)
    assert db.queue_names() == ["mail {é}"]
    queue = db.queue("mail {é}")
    assert queue.counts()[1:5] == (4, 1, 1, 1)
    assert queue.find("05af3107a40006aaaaaaaaaa").payload == "in 2100"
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
    rows = [(row["key"].encode(), row["value"].encode()) for row in golden(2) if row["value"].startswith("[")]
    for key, value in rows:
        job = decode_job(key, value, 1)
        assert encode_job(job.header, job.inline) == value
        tokens = [new_token(bytes.fromhex("0123456789abcdef"), is_solo=is_solo) for is_solo in (True, False)]
        assert key in (KEYS.ready_key(job.header, job.id), *(KEYS.running_key(token, job.id) for token in tokens))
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


def test_an_idle_worker_wakes_only_for_a_due_time_or_a_lease():
    schedule, ((key, _, _),) = PollSchedule(KEYS), new_rows(["later"], delay=61)
    assert schedule.start_sweep(0, is_last_chance=False)
    schedule.end_sweep(0, math.inf, 0)
    schedule.end_look(schedule.start_look(), math.inf)
    assert schedule.wake_at == math.inf
    schedule.on_changes({key: True}, now=0, now_us=NOW_US)
    assert schedule.wake_at == 61
    schedule.on_changes({key: False}, now=5, now_us=NOW_US)
    assert schedule.wake_at == 6


def test_a_look_does_not_undo_the_news_that_arrive_during_it():
    schedule = PollSchedule(KEYS)
    schedule.on_new_jobs(1)
    look = schedule.start_look()
    assert schedule.wake_at == 1
    schedule.on_new_jobs(7)
    schedule.end_look(look, math.inf)
    assert schedule.wake_at == 7
