"""The limits that follow the data and the machine."""

import pytest

from shardkv.base.sizing import GROWING_OPTIONS, PROCESS_BYTES, TOP_INDEX_SHARE, BudgetGrowth, Budgets
from shardkv.limits import MIB, Limits
from shardkv.servers import startup
from shardkv.servers.config import EngineSection

GIB = 1024 * MIB
TIB = 1024 * GIB


def budgets(table_bytes, memory_bytes, *, row_bytes=576, **given) -> Budgets:
    options = EngineSection(**given)
    growth = BudgetGrowth(GROWING_OPTIONS - given.keys())
    return growth.allowed(options, table_bytes, table_bytes // row_bytes, memory_bytes)


@pytest.mark.parametrize(
    ("table_bytes", "memory_bytes", "expected_mib"),
    [
        (4 * GIB, 512 * GIB, (64, 64, 1)),
        (10 * GIB, 64 * GIB, (160, 102, 1)),
        (TIB, 64 * GIB, (256, 10_485, 4)),
        (TIB, 256 * MIB, (8, 8, 4)),
        (GIB, 512 * MIB, (36, 36, 1)),
        (20 * GIB, 768 * MIB, (69, 106, 1)),
    ],
)
def test_budgets_follow_the_data_and_the_memory(table_bytes, memory_bytes, expected_mib):
    assert tuple(each // MIB for each in budgets(table_bytes, memory_bytes)) == expected_mib


def test_the_filters_of_small_rows_fit_into_the_cache():
    assert budgets(100 * GIB, 64 * GIB, row_bytes=40).block_cache_bytes > 100 * GIB // 40 * 10 // 8


def test_values_that_were_set_stay_even_at_their_defaults():
    given = {"memtable_bytes_max": 64 * MIB, "block_cache_bytes": 0, "scrub_bytes_per_s": 0}
    assert budgets(TIB, 64 * GIB, **given) == budgets(TIB, 256 * MIB, **given) == Budgets(**given)
    assert budgets(TIB, GIB, memtable_bytes_max=GIB) == budgets(TIB, GIB)._replace(memtable_bytes_max=GIB)


@pytest.mark.parametrize("given", [{}, {"block_cache_bytes": 6 * GIB}, {"frozen_memtables_max": 60}])
def test_growth_leaves_room_for_what_was_set(given):
    found = budgets(TIB, 8 * GIB, **given)
    sets = EngineSection(**given).frozen_memtables_max + 3
    assert found.memtable_bytes_max > 64 * MIB
    assert PROCESS_BYTES + TIB * TOP_INDEX_SHARE + sets * found.memtable_bytes_max + found.block_cache_bytes < 8 * GIB


@pytest.mark.parametrize(("files_max", "tables"), [(256, 72), (4096, 192), (65_536, 53_448), (1 << 30, 1 << 18)])
def test_more_open_tables_cost_no_connections(monkeypatch, files_max, tables):
    monkeypatch.setattr(startup, "open_files_max", lambda: files_max)
    limits, fixed, reserved = startup.share_open_files(Limits(), 256)
    assert fixed <= 256
    assert startup.share_open_files(Limits(), 256, growing=True) == (limits, tables, reserved)
    assert limits.connections_max + tables + reserved <= files_max - startup.OPEN_FILES_KEPT


@pytest.mark.parametrize(
    ("files_max", "tables", "clients", "reserved"),
    [
        (1024, 256, 704, 64),
        (1024, 0, 960, 16),
        (4096, 256, 3776, 64),
        (10_240, 0, 10_000, 192),
        (65_536, 0, 10_000, 1000),
    ],
)
def test_the_reserve_for_own_processes_costs_no_client_its_place(monkeypatch, files_max, tables, clients, reserved):
    monkeypatch.setattr(startup, "open_files_max", lambda: files_max)
    shares = startup.share_open_files(Limits(), tables)
    assert (shares.limits.connections_max, shares.reserved_connections) == (clients, reserved)
