"""Files as people have them give the rows of a clean file, or an error that names the cause."""

import csv
import gzip
import io
import json
import os
import random
import re
import subprocess
import sys

import pytest
import xxhash

from shardkv.errors import InvalidArgument
from shardkv.importing import csv_reader, decoding, lines, parts
from shardkv.importing.reader import ImportReader, ReadOptions

CSV = "id,name\n1,Crème\n2,Tray\n"
ITEMS = [{"id": "1", "name": "Crème"}, {"id": "2", "name": "Tray"}]
JSONL = "".join(json.dumps(item) + "\n" for item in ITEMS)
UNPAIRED = 'id\tname\n1\t"Wait\n2\tpipe 12"\n'


def as_bytes(content):
    return content if isinstance(content, bytes) else content.encode()


def items_of(content, name="a.csv", key="id", **options):
    return [
        json.loads(row.value)
        for row in ImportReader(io.BytesIO(as_bytes(content)), name, ReadOptions(key=key, **options))
    ]


FORMS = [
    (CSV.replace(",", ";"), (), "semicolons"),
    (CSV.replace(",", "\t").encode("utf-16"), (), "UTF-16, columns separated by tabs"),
    (CSV.encode("utf-16-be"), (), "UTF-16-BE"),
    (CSV.encode("cp1252"), ("--encoding", "cp1252"), "cp1252"),
    (CSV.replace(",", "^"), ("--delimiter", "^"), "'^'"),
    (gzip.compress(CSV[:9].encode()) + gzip.compress(CSV[9:].encode()), (), "compression"),
    (CSV.encode("utf-16"), ("--encoding", "cp1252"), "Detected UTF-16,"),
    (CSV.encode("utf-16-be"), ("--encoding", "utf-16"), "Detected UTF-16-BE,"),
    ("sep=:\n" + CSV.replace(",", ":"), (), '1 line above the header, with "sep=:"'),
    ("ID\n" + CSV.replace(",", ";"), (), "1 line above"),
    ("Stock, May\n\n" + CSV, (), "2 lines above"),
    ("Stock,May\n" + CSV, ("--header-line", "2"), "1 line above"),
    ("Stock, May\n" + CSV, (), 'with "Stock, May"'),
    ("Stock,\nIn euros,\n" + CSV, (), '"In euros,"'),
    ("Exported,2027-01-04\n,\n" + CSV, (), '"Exported,2027-01-04"'),
    ("# a,b\n#\n# c,d\n" + CSV, (), "3 lines above"),
    ('\ufeffid,name\n1,Crème\n\ufeff"2",Tray\n\ufeff', (), "UTF-8 with a byte order mark"),
    ("id,name\n1,Crème\n".encode("utf-16") + "2,Tray\n".encode("utf-16"), (), "UTF-16, columns separated by commas"),
    ("," + CSV.replace("\n", "\n,")[:-1], (), 'called "column_1"'),
    ("".join(json.dumps(item, indent=2) + "\n" for item in ITEMS), (), "Imported 2"),
    ("\ufeff".join(map(json.dumps, ITEMS)), (), "Imported 2 rows"),
    ("\ufeff".join(json.dumps(items) + "\n" for items in (ITEMS[:1], [], ITEMS[1:])), (), "JSON array"),
    (CSV.replace("2,", "id,name\n2,"), (), "1 repeated header (line 3)"),
    ('\ufeff"id",name\n1,Crème\n\ufeff"id",name\n2,Tray', (), "1 repeated header"),
    ("Stock\n" + CSV.replace("2,", "Stock\nid,name\n2,"), (), "1 repeated title line"),
    ("Stock, May\n" + CSV.replace("2,", "\nid,name\n2,"), (), "1 repeated header (line 5)"),
    (CSV + ",\n\n , \n", (), "3 empty rows (first on line 4)"),
    (CSV.replace("\n", ",,\r"), (), "commas"),
    (CSV.replace("\n", ",\n"), (), 'called "column_3"'),
    (json.dumps(ITEMS, indent=2), (), "a JSON array"),
    ("\ufeff" + JSONL, (), "byte order mark, JSON lines"),
]


@pytest.mark.parametrize(("content", "options", "says"), FORMS, ids=[form[2] for form in FORMS])
def test_a_form_gives_the_rows_of_a_clean_file(run, router, content, options, says):
    done = run("import", "-", "--key", "id", *options, stdin=as_bytes(content))
    assert (done.code, says in done.err) == (0, True), done.err
    assert {key: json.loads(value) for key, value in router.store.items()} == {b"1": ITEMS[0], b"2": ITEMS[1]}


REFUSED = [
    ('[{"id":1},]', "ends with a comma"),
    (CSV.encode("cp1252"), "line 2: it is not UTF-8.*--encoding"),
    (CSV.encode("utf-16")[:-1], "line 3: it is not UTF-16"),
    ("имя,id\nя,1\n".encode("utf-16-le"), "line 1: it has a zero byte.*--encoding utf-16-le"),
    (UNPAIRED, "line 2: a quote joins.*--quotes text"),
    (UNPAIRED.replace("\n", "\r\n"), "line 2: a quote joins it with the lines up to 3"),
    ('id\tname\r\n1\t"\n\t"\r\n', "line 2: a quote joins it"),
    ('id, name\n1, "a, b"\n', "line 1: the header has a space.*--skip-spaces.*--no-skip-spaces"),
    ('id,name\n1, "a, b"\n', "line 2: it has 3 columns"),
    ("1,Ann\nid,name\n", "line 1: it looks like a row, but is above line 2.*--header-line 2"),
    ("1,Ann,\n2,Ben,\nid,name,note\n3,Cy,x\n", "line 1: it looks like a row, but is above line 3"),
    ("Stock\n1,,\nid,name,note\n3,Cy,x\n", "line 2: it looks like a row"),
    ("apple,\nid,name\npear,\n", "line 1: it looks like a row"),
    ("apple,\nid,name\npear,2\nPlum,3\n", "line 1: it looks like a row"),
    ("pear,\nid,name\nplum,2\nfig,\napple,3\n", "line 1: it looks like a row"),
    ("#ff0000,red\nid,name\n", "line 1: it looks like a row"),
    ('1,"a\nb",c\nid,name,note\n', "line 1: it looks like a row"),
    ("1,a\n2,b\n\nid,name\n", "line 1: it looks like a row"),
    ("id,name,id\n1,a,2\n", 'no column "id", only "id_1", "name", "id_3"'),
    ('{"id":1}\n{"id":2,"a":"b\n{"id":3}\n', "line 2: it is not JSON"),
    ('{\n"id":1\n}\n{\n"id":2,\n"a"\n}', "line 7: it is not JSON"),
    ('{"id":1} x\n', "line 1: it is not JSON"),
    ('id,name\n1,"a\n2,b\n', "line 2.*never closed"),
    (b"PK\x03\x04....", "workbook.*as CSV"),
    (gzip.compress(CSV.encode())[:-4], "cut off"),
    (gzip.compress(CSV.encode()) + b"more than a header", "damaged"),
    ("code,language\nid,Indonesian\nen,English\n", "above line 2.*check the names of its columns"),
    ("ID,Id\n1,2\n", "could be any"),
    ("id,name,,\n1,a,lost,\n", "line 2: it has 4 columns"),
    (f"id\n1\n{'k' * 70_000}\n", "line 3: its key has 70,000 bytes"),
    ('[{"id":1},\n{"id":2}', "line 2: the file ends inside"),
    ('[{"id":1}\n{"id":2}]', "line 2: a comma is missing"),
    ('[{"id":1}]\n{"id":2}', "line 2: text follows"),
    ('[\n{\n"id":}]', "line 3: it is not JSON"),
]


@pytest.mark.parametrize(("content", "says"), REFUSED, ids=[says for _, says in REFUSED])
def test_a_doubtful_file_is_refused(content, says):
    with pytest.raises(InvalidArgument, match=says):
        items_of(content)


def test_a_sorted_file_of_keys_and_values_loses_no_row(run, router):
    done = run("import", "-", stdin=b"apple,1\nkey,value\npear,2\n")
    assert (done.code, router.store) == (2, {}) and "move the header to the top" in done.err


@pytest.mark.parametrize("line", [None, 1])
def test_the_rows_decide_between_two_delimiters_or_the_user_does(line):
    options = {"key": "row!n", "header_line": line}
    assert items_of("item;price,EUR\ntea;4,50\nrice;2\n", **options)[1] == {"item": "rice", "price,EUR": "2"}
    with pytest.raises(InvalidArgument, match=r"by commas or by semicolons.*--delimiter"):
        items_of("item;price,EUR\ntea;4,50\n", **options)
    expected = [{"item": "tea", "price,EUR": "4,50"}]
    assert items_of("item;price,EUR\ntea;4,50\n", delimiter=";", **options) == expected
    assert items_of("item\tprice,EUR\ntea\t4,50\n", "a.tsv", **options) == expected


def test_columns_without_a_name_of_their_own_are_named_by_their_position():
    assert items_of(",a,a,a_2\n0,x,y,z\n", key="column_1") == [{"column_1": "0", "a_2_": "x", "a_3": "y", "a_2": "z"}]
    assert items_of('"","","id"\n1,,2\n') == [{"column_1": "1", "id": "2"}]


def test_the_user_decides_what_quotes_mean():
    assert [item["name"] for item in items_of(UNPAIRED, quotes="text")] == ['"Wait', 'pipe 12"']
    assert [item["name"] for item in items_of(UNPAIRED, quotes="csv")] == ["Wait\n2\tpipe 12"]


@pytest.mark.parametrize(("ending", "text"), [("\r\n", "a\nb\tc"), ("\n", "all:\n\tcc a.c"), ("\r\n", "all:\r\n\tcc")])
def test_a_cell_that_looks_like_rows_is_imported_if_it_cannot_be_any(run, router, ending, text):
    csv.writer(out := io.StringIO(), delimiter="\t", lineterminator=ending).writerows([("key", "value"), ("k", text)])
    done = run("import", "-", stdin=out.getvalue().encode())
    assert router.store == {b"k": text.encode()}, done.err
    assert "Line 2 and the lines up to its closing quote were read as one row." in done.err


@pytest.mark.parametrize(("header", "keep"), [("id, city", ["--no-skip-spaces"]), ("id,city", [])])
def test_spaces_after_delimiters_are_kept_or_skipped(run, router, header, keep):
    done = run("import", "-", "--key", "city", *keep, stdin=f"{header}\n1, London\n".encode())
    assert ([*router.store], "pass --skip-spaces" in done.err) == ([b" London"], not keep)
    done = run("import", "-", "--key", "city", "--skip-spaces", stdin=f'{header}\n1, "Paris, TX"\n'.encode())
    assert (router.store[b"Paris, TX"], "--skip-spaces" in done.err) == (b'{"id":"1","city":"Paris, TX"}', False)


def test_a_quoted_header_is_found_among_skipped_spaces():
    content = '"id", "name"\n1, "Lovelace, Ada"\n'
    assert items_of(content, key="name", skip_spaces=True) == [{"id": "1", "name": "Lovelace, Ada"}]


def test_spaces_are_noticed_beside_an_empty_last_cell(run, router):
    assert "pass --skip-spaces" in run("import", "-", "--key", "city", stdin=b"id, city,\n1, London,\n").err


def test_a_quote_after_a_skipped_space_does_not_join_lines_silently(run, router):
    content = b'id\t a\t b\n1\t "\n2\t "\t x\n'
    assert "Line 2 has a quoted cell" in run("import", "-", "--key", "id", "--skip-spaces", stdin=content).err


def test_rows_that_equal_the_header_can_be_kept(run, router):
    words = b"word,meaning\ncat,animal\nword,meaning\n"
    assert "pass --keep-headers" in run("import", "-", "--key", "word", stdin=words).err
    assert [*router.store] == [b"cat"]
    run("import", "-", "--key", "word", "--keep-headers", stdin=words)
    assert sorted(router.store) == [b"cat", b"word"]


def test_detection_changes_no_stored_row():
    assert items_of(" ID ,Name,\n 1 ,a;b;c;d,\n") == [{" ID ": " 1 ", "Name": "a;b;c;d"}]
    assert items_of("id\nid\n \nid;x\n") == [{"id": "id"}, {"id": " "}, {"id": "id;x"}]
    assert items_of("[n],id\n1,2\n") == [{"[n]": "1", "id": "2"}]
    assert items_of(JSONL, "plain.jsonl.gz") == items_of(JSONL, "export.csv", key="ID") == ITEMS
    assert [row.key for row in ImportReader(io.BytesIO(b"ID,id\n1,2\n"), "a.csv", ReadOptions(key="id"))] == [b"2"]
    assert list(ImportReader(io.BytesIO(b"Key,VALUE\na, 1\n"), "a.csv", ReadOptions())) == [(b"a", b" 1", 0)]


def test_a_row_has_the_json_spelling_of_earlier_releases():
    item = {"id": "1", "text": "".join(map(chr, (*range(0x100), 0x2028, 0xFEFF, 0x1F600)))}
    csv.writer(out := io.StringIO()).writerows([item, item.values()])
    (row,) = ImportReader(io.BytesIO(out.getvalue().encode()), "a.csv", ReadOptions(key="id"))
    assert row.value == json.dumps(item, ensure_ascii=False, separators=(",", ":")).encode()


def random_file(rng):
    items = [{"id": str(n), "text": "".join(rng.choices('a"\\{}[],;\t\n é😀', k=rng.randrange(40)))} for n in range(12)]
    if rng.random() < 0.5:
        items = [item | {"more": [{"x": {"y": item["text"]}}, {}]} for item in items]
        documents = rng.choice([[items], [items[:5], items[5:]], items])
        style = {"indent": rng.choice([None, 0, 1]), "ensure_ascii": rng.random() < 0.5}
        text = rng.choice(["", " ", "\n", "\ufeff", "\r\n\ufeff"]).join(json.dumps(each, **style) for each in documents)
    else:
        writer = csv.DictWriter(out := io.StringIO(), ["id", "text"], delimiter=rng.choice(",;\t|"))
        writer.writeheader()
        writer.writerows(items)
        text = out.getvalue()
    data = text.encode(rng.choice(["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"]))
    return items, gzip.compress(data) if rng.random() < 0.3 else data


def test_random_files_at_any_chunk_boundary(monkeypatch):
    for seed in range(150):
        rng = random.Random(seed)
        items, data = random_file(rng)
        for module in (decoding, lines):
            monkeypatch.setattr(module, "CHUNK_BYTES", rng.randrange(16, 60))
        assert items_of(data, "a", quotes="csv") == items, seed
        at = rng.randrange(len(data))
        try:
            items_of(data[:at] + rng.randbytes(rng.randrange(3)) + data[at + 1 :])
        except InvalidArgument as error:
            assert error.message.startswith("a.csv"), seed


def test_only_delimiters_outside_quotes_count_as_columns(monkeypatch):
    monkeypatch.setattr(csv_reader, "COLUMNS_MAX", 5)
    assert len(items_of('id,a\n1,",,,,,,"",,,,,\n,,,,,,"\n')) == 1
    assert len(items_of('id,a\n1, ",,,,,,"\n', skip_spaces=True)) == 1
    for row in ("1,2,3,4,5,6", '1",2,3,4,5,6"', '"\n",' * 6):
        with pytest.raises(InvalidArgument, match="line 2: it has more than 5 columns"):
            items_of(f"id,a\n{row}\n")


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "piece", "count", "end"),
    [
        ("key,value\n", "12,", 8_000_000, "\n"),
        ("key,value\n", '"1\n2",' + "12," * 99, 200_000, ""),
        ('key,value\na,"', "x" * 99 + "\n", 500_000, ""),
        ('key,value\na,"😀', "x", 24_000_000, '"\n'),
        ('{"key":"😀","value":"😀', "x", 24_000_000, '"}'),
        ('{"key":"a","value":[', "[],", 8_000_000, "1]}"),
        ('[{"key":"a","value":[', "{},", 20_000_000, ""),
    ],
    ids=range(7),
)
def test_input_past_a_limit_is_refused_within_300_mb(router, start, piece, count, end):
    capped = ["prlimit", f"--data={300 << 20}", sys.executable, "-m", "shardkv", "import", "-"]
    data = gzip.compress((start + piece * count + end).encode(), 1)
    done = subprocess.run(capped, input=data, capture_output=True, check=False)
    assert done.returncode == 2, done.stderr.decode()
    assert re.search(rb"line \d: .*(limit|more than|longer than)", done.stderr)


def test_repeated_keys_are_reported(run, router, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    done = run("import", "-", "--json", "--last-wins", stdin=b"key,value\na,1\na,2\nb,3\nc,4\nb,5\na,6\n")
    assert json.loads(done.out) == {"imported": 6, "expired": 0, "repeated": 3}
    assert "  a: line 7 replaced line 2\n  b: line 6 replaced line 4\n" in done.err
    assert router.store == {b"a": b"6", b"b": b"5", b"c": b"4"}


def test_a_compressed_array_resumes(run, router, tmp_path, monkeypatch):
    monkeypatch.setattr(parts, "BATCH_ROWS", 2)
    source = tmp_path / "rows"
    for last, code in (({}, 2), ({"id": 4}, 0)):
        router.store.clear()
        source.write_bytes(gzip.compress(json.dumps([*ITEMS, {"id": 3}, last]).encode("utf-16")))
        assert run("import", str(source), "--key", "id", "--resume").code == code
    assert list(router.store) == [b"3", b"4"]


def test_the_progress_file_of_an_earlier_release_resumes(run, router, tmp_path):
    done = "\ufeffid,name\n1,a\n".encode()
    (tmp_path / "a.csv").write_bytes(done + b"2,b\n")
    options = {"format": "csv", "key": "id", "prefix": "", "keyspace": "default"}
    progress = {"rows": 1, "offset": len(done), "digest": xxhash.xxh3_64_hexdigest(done), "options": options}
    (tmp_path / "a.csv.shardkv-progress").write_text(json.dumps(progress))
    assert run("import", str(tmp_path / "a.csv"), "--key", "id", "--resume").code == 0
    assert list(router.store) == [b"2"]


def test_an_import_needs_no_progress_file(run, router, tmp_path):
    (tmp_path / "a.csv").write_bytes(CSV.encode())
    (tmp_path / "a.csv.shardkv-progress.tmp").mkdir()  # unlike a mode, this also stops root
    assert "cannot be resumed" in run("import", str(tmp_path / "a.csv"), "--key", "id").err
    reading, writing = os.pipe()
    os.write(writing, b"key,value\n3,x\n")
    os.close(writing)
    assert run("import", f"/dev/fd/{reading}").code == 0
    os.close(reading)
    assert list(router.store) == [b"1", b"2", b"3"]


def test_a_column_may_be_named_like_a_separator_line():
    assert items_of("sep=x\n1\n", key="sep=x") == [{"sep=x": "1"}]


@pytest.mark.parametrize("encoding", ["idna", "punycode"])
def test_an_encoding_for_host_names_is_refused(encoding, run, router):
    done = run("import", "-", "--encoding", encoding, stdin=CSV.encode())
    assert done.code == 2 and f"Unknown encoding '{encoding}'" in done.err
