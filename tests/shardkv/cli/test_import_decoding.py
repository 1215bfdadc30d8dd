"""Compressed and encoded text is read whole, or refused with its line."""

import bz2
import errno
import gzip
import io
import lzma
import random
import tarfile
import tracemalloc
from compression import zstd

import pytest

from shardkv.importing import decoding, lines
from shardkv.importing.lines import BadRow, Lines
from shardkv.importing.reader import format_of_name
from shardkv.limits import MIB

TEXTS = [random.Random(seed).randbytes(700).hex() + "\n" for seed in range(3)]
COMPRESSORS = {
    "gz": gzip.compress,
    "zst": zstd.compress,
    "zstd": lambda data: b"\x50\x2a\x4d\x18\x01\0\0\0x" + zstd.compress(data),  # as pzstd writes it
    "xz": lambda data: lzma.compress(data, preset=0),
    "bz2": lambda data: bz2.compress(data, 1),
}
each_format = pytest.mark.parametrize("suffix", COMPRESSORS)


class SlowPipe:
    """It cannot seek, and returns few bytes at a time."""

    def __init__(self, data):
        self._file = io.BytesIO(data)
        self._rng = random.Random(0)

    def read(self, size):
        return self._file.read(min(size, self._rng.choice([1, 1, 500])))


@each_format
def test_all_streams_of_a_file_are_read_or_it_is_refused(suffix):
    *others, last = (COMPRESSORS[suffix](text.encode()) for text in TEXTS)
    data = b"".join([*others, last])
    assert list(Lines(SlowPipe(data), "a")) == TEXTS
    assert format_of_name(f"a.tsv.{suffix}") == "tsv"
    cut_off = [data[:-cut] for cut in (*range(1, len(last) - 9, 7), len(last) - 1)]
    for bad in [data + b"more text", b"".join([*others, b"?", last[1:]]), *cut_off]:
        with pytest.raises(BadRow, match=r"a, line \d: the compressed data is (cut off|damaged)"):
            list(Lines(io.BytesIO(bad), "a"))


@pytest.mark.parametrize("suffix", ["gz", "xz", "bz2"])
def test_zeros_may_pad_a_stream(suffix):
    data = b"".join(COMPRESSORS[suffix](text.encode()) + bytes(600) for text in TEXTS)
    assert list(Lines(SlowPipe(data), "a")) == TEXTS


@pytest.mark.parametrize("form", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
@pytest.mark.parametrize(("mode", "encoding"), [("w", None), ("w:gz", "utf-8")])
def test_a_tar_archive_is_named(form, mode, encoding):
    with tarfile.open(fileobj=(file := io.BytesIO()), mode=mode, format=form) as archive:
        archive.add(__file__, "people.csv")
    with pytest.raises(BadRow, match=r"is a tar archive\. Unpack it"):
        Lines(io.BytesIO(file.getvalue()), "a", encoding)


def test_the_content_counts_and_not_the_name(tmp_path):
    (path := tmp_path / "unpacked.gz").write_text("".join(TEXTS))
    with path.open("rb") as file:
        assert list(Lines(file, "a")) == TEXTS


@each_format
def test_memory_does_not_grow_with_the_text(suffix):
    file = io.BytesIO(COMPRESSORS[suffix](b"x" * MIB) * 12)
    Lines(io.BytesIO(), "a")  # loads the libraries
    tracemalloc.start()
    try:
        assert sum(map(len, decoding.utf8_chunks(file, None, []))) == 12 * MIB
        assert tracemalloc.get_traced_memory()[1] < 6 * MIB
    finally:
        tracemalloc.stop()


@each_format
def test_a_failing_disk_is_not_reported_as_damage(suffix):
    class Failing(io.BytesIO):
        def read(self, size):
            if data := super().read(size):
                return data
            raise OSError(errno.EIO, "Input/output error")

    with pytest.raises(BadRow, match=r"reading failed \(Input/output error"):
        Lines(Failing(COMPRESSORS[suffix](TEXTS[0].encode())), "a")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_offsets_count_a_mark_as_progress_files_expect(encoding):
    text = Lines(SlowPipe("\ufeffимя\nя\n".encode(encoding)), "a")
    assert (list(text), text.offset) == (["имя\n", "я\n"], len("\ufeffимя\nя\n".encode()))


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_a_first_character_with_a_zero_byte_does_not_decide_the_byte_order(encoding):
    with pytest.raises(BadRow, match="zero byte"):
        list(Lines(io.BytesIO("一,id\n二,2\n".encode(encoding)), "a"))


@pytest.mark.parametrize("chunk_bytes", [64, MIB])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_a_bad_character_is_named_by_its_line(encoding, chunk_bytes, monkeypatch):
    for module in (decoding, lines):
        monkeypatch.setattr(module, "CHUNK_BYTES", chunk_bytes)
    data = ("\ufeff" + "a\n" * 300 + "\udc00\n").encode(encoding, "surrogatepass")
    with pytest.raises(BadRow, match="a, line 301: it is not UTF-16 text") as raised:
        list(Lines(io.BytesIO(data), "a"))
    assert "--encoding" not in str(raised.value), "it would not override the mark"


@pytest.mark.parametrize("data", [b"BZh,id\n", b"\x5e\x2a\x4d\x18\0\0\0\0" + zstd.compress(b"BZh,id\n")])
def test_the_first_bytes_are_not_mistaken(data):
    assert list(Lines(io.BytesIO(data), "a")) == ["BZh,id\n"]


@each_format
def test_a_file_that_is_compressed_twice_is_named(suffix):
    with pytest.raises(BadRow, match="compressed twice"):
        Lines(io.BytesIO(gzip.compress(COMPRESSORS[suffix](TEXTS[0].encode()))), "a")
