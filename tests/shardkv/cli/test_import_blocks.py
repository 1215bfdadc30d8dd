"""Reading a file in blocks gives exactly what reading one record at a time gives: rows, positions, notes and errors."""

import io
import json
import random
from unittest import mock

import pytest

from shardkv.importing import decoding, lines, reader
from shardkv.importing.lines import BadRow
from shardkv.importing.reader import ImportBatch, ImportReader, ReadOptions
from tests.cases import seeds

STRINGS = ['"a"', '"b:c"', '"é"', r'"\u00e9\n\""', '"12"', '"007"', '"YWJj"', '"}{"']
NUMBERS = ["1", "42", "-7", "4102444800000"]
ODD_FIELDS = [
    *('""', '" "', r'"\ud800"', r'"\ud83d\ude00"', r'"\u003a"', '"\t"', '"a', '"٣"', '"+1"', '"1_0"', '" 1"', '"YQ"'),
    *("0", "-0", "1.50", "1e3", "1E400", "01", "1.", "NaN", "-Infinity", "true", "false", "null", "", "1 2"),
    *("9" * 18, "9" * 19, "9" * 30, "9" * 1001, "9" * 5000, f'"{"9" * 1001}"', f'"{"k" * 70_000}"'),
    *("[]", "[1, {}]", '{"a": 1.0}', '{"a":1,"a":2}', r'{"a":1,"a":"\u003A"}', r'[{"a":1,"\u0061":2}]', "[" * 2000),
]
ODD_NAMES = ["key", "value", "Key", " VALUE", "key_b64", "value_b64", "expires_at_ms", "id", "ID", "x", r"\u006bey"]
CELLS = ["a", "12", "007", "é", '"x,y"', '"x\ny"', '"q""q"', "YWJj", "4102444800000"]
ODD_CELLS = [
    "",
    " ",
    " b",
    '"',
    'a"b',
    '"a"b',
    '"a\nb"',
    '"a\r\nb"',
    '"a\rb"',
    '"a\t\n\n1\tb"',
    "a\rb",
    "a\nb",
    "\0",
    "-1",
    "1.5",
    "٣",
    "9" * 1001,
]
ODD_LINES = ["", " ", "\u2028", "\x0c", "\udcff", "[1]", "7", "{}", "{}{}", ",", ",,", "\t", "Title"]
SHAPES = [
    (["key", "value"], [None]),
    (["Key", "VALUE"], [None]),
    (["key_b64", "value_b64"], [None]),
    (["value", "key", "expires_at_ms"], [None]),
    (["id"], ["id"]),
    (["", "id", "x"], ["id"]),
    (["ID", "x", "y"], ["id", "{id}:{x}", "n{ID:05d}", "{id:x}!", "{id:08.2f}", "{x:>4s}", "{{}}"]),
]


def draw_file(rng):
    """Return the name, content and options of a file that is ordinary except in a few places."""
    oddness = rng.choice([0, 0.01, 0.03, 0.1])

    def pick(usual, odd):
        return rng.choice(odd) if rng.random() < oddness else usual

    names, keys = rng.choice(SHAPES)
    options = {"key": rng.choice(keys), "prefix": rng.choice(["", "p:"])}
    form = rng.choice(["jsonl", "json", "csv", "tsv"])
    is_json = form.startswith("json")
    kinds = [STRINGS, NUMBERS, STRINGS + NUMBERS] if is_json else [CELLS, NUMBERS]
    usual = {name: rng.choice(kinds) for name in names} | {"expires_at_ms": NUMBERS[:2]}
    usual |= {"key_b64": ['"YWJj"'], "value_b64": ['"YWJj"']}
    delimiter = "\t" if form == "tsv" else ","
    header = delimiter.join(names) + pick("", [delimiter])

    def record():
        fields = [(name, pick(rng.choice(usual[name]), ODD_FIELDS if is_json else ODD_CELLS)) for name in names]
        fields = pick(fields, [fields[1:], [*fields, (rng.choice(ODD_NAMES), rng.choice(STRINGS))]])
        if is_json:
            space = pick("", [" ", "\n", "\r"])
            text = "{" + f",{space}".join(f'"{pick(name, ODD_NAMES)}":{field}' for name, field in fields) + "}"
        else:
            text = delimiter.join(field for _, field in fields)
        return pick(text, [*ODD_LINES, header, f"\ufeff{header}", f"\ufeff{text}", f" {text} ", f"{text}\xa0"])

    records = [record() for _ in range(rng.randrange(25))]
    newline = rng.choice(["\n", "\n", "\r\n", "\r"])
    if form == "json":
        text = "[" + "".join(each + pick(rng.choice([",", f" ,{newline}"]), ["", ",,"]) for each in records)
        text += record() + pick("]", ["", ",]", "] x"])
    elif form == "jsonl":
        text = newline.join(records)
    else:
        text = newline.join([*rng.choice([[], [], ["Title"]]), header, *records])
        options |= {"quotes": rng.choice([None, None, "csv", "text"])}
        options |= {name: rng.random() < 0.2 for name in ("skip_spaces", "keep_headers")}
    return f"a.{form}", (text + rng.choice(["", newline])).encode(errors="surrogateescape"), options


def single_batches(source, rows_max, bytes_min):
    batch = ImportBatch()
    try:
        for row in source:
            batch.append(row, source.lines.number)
            if len(batch.keys) == rows_max or batch.size >= bytes_min:
                yield batch
                batch = ImportBatch()
    except BadRow as error:
        batch.bad = error
    batch.last = True
    yield batch


def outcome(batches, name, content, options, sizes):
    try:
        source = ImportReader(io.BytesIO(content), name, ReadOptions(**options))
    except BadRow as error:
        return error.message
    return [
        (
            (batch.keys, batch.values, batch.expiries, batch.lines, batch.last),
            batch.bad and (batch.bad.message, batch.bad.hint),
            (source.lines.offset, source.lines.digest(), source.notes()),
        )
        for batch in batches(source, *sizes)
    ]


@pytest.mark.parametrize("batch", seeds(1, long=4))
def test_blocks_equal_single_records(batch):
    for seed in range(batch * 700, (batch + 1) * 700):
        rng = random.Random(seed)
        file = draw_file(rng)
        sizes = rng.choice([1, 2, 3, 7, 4000]), rng.choice([30, 200, 1 << 22])
        chunk_bytes = rng.choice([64, 1 << 18])
        with (
            mock.patch.object(lines, "CHUNK_BYTES", chunk_bytes),
            mock.patch.object(decoding, "CHUNK_BYTES", chunk_bytes),
        ):
            assert outcome(ImportReader.batches, *file, sizes) == outcome(single_batches, *file, sizes), seed


@pytest.mark.parametrize(
    ("record", "key"),
    [
        ('{"key":%s,"value":"v"}', None),
        ('{"key":"k","value":%s}', None),
        ('{"key":"k","value_b64":%s}', None),
        ('{"key":"k","value":"v","expires_at_ms":%s}', None),
        *(('{"id":%s}', key) for key in ("id", "{id:03d}", "{id:.1f}")),
        ('{"id":1,"x":%s}', "id"),
    ],
)
def test_each_odd_field_in_an_otherwise_ordinary_block(record, key):
    for field in ODD_FIELDS:
        first = record % ('"1234"' if "b64" in record else "1")
        file = "a.jsonl", f"{first}\n{record % field}\n".encode(), {"key": key}
        assert outcome(ImportReader.batches, *file, (9, 999)) == outcome(single_batches, *file, (9, 999)), field[:40]


EVENTS = [{"id": number, "at": "12:00", "tags": {"a": [1.5, '"']}} for number in range(1, 1001)]


@pytest.mark.parametrize(
    ("name", "text", "key"),
    [
        ("a.jsonl", "".join(json.dumps({"key": "é", "value": json.dumps(each)}) + "\n" for each in EVENTS), None),
        ("a.jsonl", '{"key":"a","value_b64":"/w==","expires_at_ms":7}\r\n{"key":"b","value":[1]}\r\n' * 500, None),
        ("a.jsonl", "".join(json.dumps(each) + "\n" for each in EVENTS), "{at}:{id:08d}"),
        ("a.json", json.dumps(EVENTS, indent=2), "id"),
        ("a.csv", "Key,Value\r\n" + 'a,"b,c"\r\n' * 1000, None),
        ("a.tsv", "Title\nid\tname\n" + '1\t"a"\n' * 1000, "{id:08d}"),
        ("a.csv", "id,note\r\n" + ('1,"a\n\nb"\r\n' + "2,c\r\n" * 9) * 100, "id"),
        ("a.tsv", "id\tnote\n" + ('1\t"a\nb"\n' + "2\tc\n" * 9) * 100, "id"),
    ],
    ids=["export", "mixed", "events", "array", "csv", "tsv", "csv-breaks", "tsv-breaks"],
)
def test_ordinary_files_are_read_in_blocks(name, text, key):
    source = ImportReader(io.BytesIO(text.encode()), name, ReadOptions(key=key))
    with mock.patch.object(reader.ImportBatch, "append", autospec=True, side_effect=ImportBatch.append) as single:
        assert [len(batch.keys) for batch in source.batches(400, 1 << 22)] == [400, 400, 200]
    assert single.call_count <= (4 if "note" in text else 1), "a row may need more lines than its batch has rows left"
