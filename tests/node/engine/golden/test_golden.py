"""Stores of every released format open and give the rows they held; those of a later format are refused.

`make.py` says what is in them.
"""

import json
import os
import shutil
import struct
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import google_crc32c
import pytest

from shardkv.errors import UnsupportedFormat
from shardkv_node.engine import Engine
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.tools.dump import store_stats
from shardkv_node.engine.tools.repair import repair_store
from shardkv_node.engine.tools.store_paths import StoreKind
from shardkv_node.engine.tools.verify import verify_file, verify_store
from shardkv_node.offline.store_command import store as store_command
from tests.node.engine.crash_vfs import CrashVfs, SnapshotVfs, keep_some
from tests.node.engine.store_driver import STORE, commit, open_store, scan
from tests.node.engine.tools.stores import image, open_at

HERE = Path(__file__).parent
FORMATS = ("1", "2", "2-filters2", "2-heads")
"""The directories, without their `v`."""


@dataclass
class Golden:
    """A copy of a golden store, and what it must give."""

    path: Path
    table_format: str
    facts: dict[str, Any]

    @property
    def rows(self) -> dict[int, dict[bytes, tuple[bytes, int]]]:
        """By tablet: key -> (value, version)."""
        return {
            int(tablet): {bytes.fromhex(key): (bytes.fromhex(value), version) for key, (value, version) in rows.items()}
            for tablet, rows in self.facts["rows"].items()
        }


def copy_of(table_format: str, target: Path) -> Golden:
    source = HERE / f"v{table_format}"
    facts = json.loads((source / "rows.json").read_text())
    return Golden(Path(shutil.copytree(source / "store", target)), table_format, facts)


@pytest.fixture(params=FORMATS)
def golden(tmp_path: Path, request: pytest.FixtureRequest) -> Golden:
    return copy_of(request.param, tmp_path / "store")


def check(golden: Golden, path: Path | None = None) -> None:
    """Everything the store must give, through every way to read it. `path`: where it is, if not where it was made."""
    store = open_at(path or golden.path)
    try:
        assert store.store_id.hex() == golden.facts["store_id"]
        assert store.tablets.labels == {int(tablet): label.encode() for tablet, label in golden.facts["labels"].items()}
        for tablet, rows in golden.rows.items():
            plain = {key: value for key, (value, _) in rows.items()}
            assert scan(store, tablet) == plain
            page = store.scan_page([tablet], b"", None, reverse=True)
            assert dict(zip(page.keys, page.values, strict=True)) == plain
            assert {key: store.get_versioned(tablet, key) for key in rows} == rows
            sizes = {key: len(value) for key, value in plain.items()}
            assert {key: store.value_bytes(tablet, key) for key in rows} == sizes
            absent = [key for number in range(120) if (key := b"key%03d" % number) not in rows]
            assert absent and store.get_many(tablet, absent) == [None] * len(absent)
    finally:
        store.close()


def test_it_opens_and_gives_its_rows_and_versions(golden: Golden) -> None:
    facts = store_stats(OsVfs(), str(golden.path))
    assert [[level["level"] for level in tablet["levels"]] for tablet in facts["tablets"]] == [[0, 1], [0, 1]]
    store = open_at(golden.path)
    # The manifest of v2 says where its log ends, so what is behind that is no torn tail.
    assert len(store.recovery.torn_tails) == (golden.table_format == "1") and store.recovery.rows_replayed > 10
    store.close()
    check(golden)


def test_it_can_be_written_flushed_compacted_and_opened_again(golden: Golden) -> None:
    store = open_at(golden.path)
    tablet = min(golden.rows)
    write = commit(store, tablet, [(b"new", b"row"), (min(golden.rows[tablet]), None)])
    assert write.version > max(version for _, version in golden.rows[tablet].values()) and write.existed == [
        False,
        True,
    ]
    store.freezer.flush()
    store.request_compaction()
    store.close()
    store = open_at(golden.path)
    expected = {key: value for key, (value, _) in golden.rows[tablet].items() if key != min(golden.rows[tablet])}
    assert scan(store, tablet) == {**expected, b"new": b"row"}
    store.close()


def test_an_upgrade_rewrites_tables_of_format_1_only(golden: Golden, capsys: pytest.CaptureFixture[str]) -> None:
    tables = sorted(golden.path.glob("tables/*"))
    upgrade = ["upgrade", str(golden.path)]
    store_command.main(upgrade, standalone_mode=False)
    if golden.table_format == "1":
        assert "upgraded 6 tables to format 2" in capsys.readouterr().out
        assert not set(golden.path.glob("tables/*")) & set(tables)
        tables = sorted(golden.path.glob("tables/*"))
        store_command.main(upgrade, standalone_mode=False)
    assert "nothing to upgrade" in capsys.readouterr().out
    assert sorted(golden.path.glob("tables/*")) == tables
    assert verify_store(OsVfs(), str(golden.path)).problems == []
    check(golden)


def test_a_crash_at_any_moment_of_an_upgrade_loses_nothing(tmp_path: Path) -> None:
    """On the way there are tables of both formats."""
    golden = copy_of("1", tmp_path / "store")
    survivors: list[CrashVfs] = []
    vfs = SnapshotVfs(lambda vfs: survivors.append(vfs.crash(keep_some(vfs.operations, 50))))
    for path in (path for path in sorted(golden.path.rglob("*")) if path.is_file()):
        target = f"{STORE}/{path.relative_to(golden.path)}"
        vfs.make_dirs(os.path.dirname(target))
        inode = CrashVfs.file_of(path.read_bytes())
        vfs.files[target] = vfs.durable_files[target] = inode
    survivors.clear()
    store = open_store(vfs)
    store.freezer.flush()
    store.request_compaction()
    assert not store.catalog.files.outdated([store.catalog.files.metas()])
    store.close()
    assert len(survivors) > 50
    for survivor in survivors[::5]:
        store = open_store(survivor)
        for tablet, rows in golden.rows.items():
            assert {key: store.get_versioned(tablet, key) for key in rows} == rows
            assert list(scan(store, tablet)) == sorted(rows)
        store.close()


def test_the_head_of_a_large_row_is_read(tmp_path: Path) -> None:
    golden, key = copy_of("2-heads", tmp_path / "store"), b"key060:large"
    store, tablet = open_at(golden.path), min(golden.rows)
    value, version = golden.rows[tablet][key]
    assert store.tablets.find(tablet).get_sized_head(key) == ((value[:40], version, 0), len(value))
    store.close()


def test_the_embedded_engine_opens_it(golden: Golden) -> None:
    with Engine.open(golden.path, disk_reserve_bytes=0, workers=0) as engine:
        tablet = next(number for number, label in golden.facts["labels"].items() if label == "default")
        assert dict(engine.scan()) == {key: value for key, (value, _) in golden.rows[int(tablet)].items()}


def test_the_tools_find_nothing_wrong_and_repair_keeps_everything(golden: Golden, tmp_path: Path) -> None:
    before = image(golden.path)
    assert verify_store(OsVfs(), str(golden.path)).problems == []
    assert repair_store(OsVfs(), str(golden.path), str(tmp_path / "repaired")).losses == []
    assert image(golden.path) == before
    check(golden, tmp_path / "repaired")


def newer_identity(data: bytes) -> bytes:
    checked = b" ".join([b"shardkv-store", b"2", data.split()[2]])
    return checked + b" %08x\n" % google_crc32c.value(checked)


def newer_log(data: bytes) -> bytes:
    head = data[:8] + struct.pack("<I", 2) + data[12:52]
    return head + struct.pack("<I", google_crc32c.value(head)) + data[56:]


def newer_table(data: bytes) -> bytes:
    return data[:-12] + struct.pack("<I", 3) + data[-8:]


@pytest.mark.parametrize(
    ("pattern", "newer"),
    [("IDENTITY", newer_identity), ("MANIFEST-*", newer_log), ("wal/*.wal", newer_log), ("tables/*.sst", newer_table)],
)
def test_a_file_of_a_later_format_is_refused_with_a_sentence_and_nothing_is_lost(
    golden: Golden, tmp_path: Path, pattern: str, newer: Callable[[bytes], bytes]
) -> None:
    path = sorted(golden.path.glob(pattern))[-1]
    whole = path.read_bytes()
    path.write_bytes(newer(whole))
    before = image(golden.path)
    with pytest.raises(
        UnsupportedFormat, match=r"has .*format (version )?[23]; this program knows .*[12]\. Open"
    ) as caught:
        open_at(golden.path)
    assert str(golden.path) in str(caught.value)
    if newer is newer_table:  # the manifest's checksum says that the version number is damage, and repair gets past it
        assert [problem.path for problem in verify_store(OsVfs(), str(golden.path)).problems] == [str(path)]
        repair_store(OsVfs(), str(golden.path), str(tmp_path / "repaired"))
        check(golden, tmp_path / "repaired")
        with pytest.raises(UnsupportedFormat):
            verify_file(OsVfs(), StoreKind.TABLE, str(path))
        return
    for attempt in (
        lambda: verify_store(OsVfs(), str(golden.path)),
        lambda: repair_store(OsVfs(), str(golden.path), str(tmp_path / "repaired")),
    ):
        with pytest.raises(UnsupportedFormat):
            attempt()
    after = image(golden.path)
    kept = [name for name in before if not name.startswith(("MANIFEST", "CURRENT"))]
    assert {name: after[name] for name in kept} == {name: before[name] for name in kept}
    if path.exists():
        path.write_bytes(whole)
        check(golden)
