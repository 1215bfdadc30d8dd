"""The stored format, and the pure rules. Never change golden_v1.jsonl: it is what programs publish."""

import json
import random
from itertools import islice
from pathlib import Path

import pytest

from shardkv import UnsupportedFormat
from shardkv.topics.format import decode_value, encode_values, key_of
from shardkv.topics.selection import TopicSelection

GOLDEN = [json.loads(line) for line in Path(__file__).with_name("golden_v1.jsonl").read_text("utf-8").splitlines()]
NAME = "news {é}"
PAYLOADS = [{"to": "ann"}, "é\n!", b"raw", "", None]


def test_the_golden_copy_is_read(db):
    with db.topic(NAME).subscribe() as subscription:
        for row in GOLDEN:
            db.put(row["key"], row["value"], ttl=0.001)
        assert [(each.topic, each.payload) for each in islice(subscription, 5)] == [(NAME, each) for each in PAYLOADS]


def test_the_golden_copy_is_written(db):
    with db.watch(prefix="topic:") as watch:
        db.topic(NAME).publish(PAYLOADS[0])
        db.topic(NAME).publish_many(PAYLOADS[1:])
        puts = islice((event for event in watch if event.kind == "put"), 2)
        assert [{"key": each.key.decode(), "value": each.value.decode()} for each in puts] == GOLDEN


@pytest.mark.parametrize(
    "value",
    [b"", b'[2,["text"],[1]]\na', b'[1,["text"],[2]]\na', b'[1,["new"],[1]]\na', b"[1,[],[1]]\na", b"[1,[],[]]"],
)
def test_other_values_are_refused(value):
    with pytest.raises(UnsupportedFormat, match="format 1"):
        decode_value(b"key", value)


def test_later_fields_of_the_header_are_ignored():
    assert decode_value(b"key", b'[1,["text"],[1],"later"]\na') == [("text", b"a")]


@pytest.mark.parametrize("size", [0, 7, 150])
def test_values_stay_within_a_small_limit(size):
    messages = [("bytes", bytes([number]) * size) for number in range(100)]
    values = [value for value, _ in encode_values(messages, 200)]
    assert max(map(len, values)) <= 200
    assert [message for value in values for message in decode_value(b"key", value)] == messages


def test_each_wanted_key_is_in_exactly_one_range():
    rng = random.Random(0)

    def texts(count):
        return ["".join(rng.choices(["a", "b", "}", "}:message"], k=rng.randint(1, 3))) for _ in range(count)]

    for _ in range(100):
        names = texts(4)
        prefixes = texts(rng.randint(0, 3))
        selection = TopicSelection(names, prefixes, None)
        for name in names + texts(10):
            key = key_of(name.encode())
            is_wanted = name in names or name.startswith(tuple(prefixes))
            assert selection.topic_of(key) == (name if is_wanted else None)
            assert is_wanted <= sum(start <= key < stop for start, stop in selection.spans()) <= 1
