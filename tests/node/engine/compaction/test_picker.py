"""The picker: right levels, right tables, and levels that stay disjoint whatever it is fed."""

from itertools import count

from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from shardkv_node.engine.compaction.picker import CompactionTask, PickerOptions, pick, pick_all
from shardkv_node.engine.tables.meta import TableMeta
from tests.cases import examples
from tests.node.engine.compaction.builders import MIB, UNFINISHED, table
from tests.node.engine.table_builders import check_levels

OPTIONS = PickerOptions(l0_trigger=4)
FREE: list[list[TableMeta]] = [[] for _level in range(6)]


def names(task: CompactionTask | None) -> list[list[str]]:
    assert task is not None
    return [[meta.file_name for meta in run] for run in task.runs]


def test_nothing_is_full() -> None:
    assert pick([], OPTIONS) is None
    assert pick([[table("a", "a", "b")] * 3, [table("b", "a", "z", size=9 * MIB)]], OPTIONS) is None


def test_without_a_free_level_level_0_is_merged_with_what_it_overlaps_oldest_first() -> None:
    flushed = [table(f"f{n}", "d", "h") for n in range(4)]
    level1 = [table("x", "a", "c"), table("y", "e", "g"), table("z", "h", "k"), table("q", "m", "p")]
    task = pick([flushed, level1], OPTIONS, UNFINISHED, level0_first=True)
    assert names(task) == [["y", "z"], ["f0"], ["f1"], ["f2"], ["f3"]]
    assert task is not None
    assert (task.level, task.output_level, task.bottommost) == (0, 1, True)


def test_deletes_are_kept_while_a_deeper_level_holds_their_range() -> None:
    flushed = [table(f"f{n}", "d", "h") for n in range(4)]
    deep_inside, deep_outside = [table("x", "g", "g", size=9 * MIB)], [table("x", "i", "z", size=9 * MIB)]
    with_older = pick([flushed, *FREE, deep_inside], OPTIONS)
    without = pick([flushed, *FREE, deep_outside], OPTIONS)
    assert with_older is not None and not with_older.bottommost
    assert without is not None and without.bottommost
    # The range of the outputs is that of all inputs, so what level 1 brings along counts too.
    wide = pick([flushed, [table("l1", "h", "j")], deep_outside], OPTIONS, UNFINISHED, level0_first=True)
    assert wide is not None and not wide.bottommost


def test_level_0_becomes_a_new_run() -> None:
    task = pick([[table(f"f{n}", "a", "z") for n in range(4)], *FREE, [table("x", "a", "z", size=9 * MIB)]], OPTIONS)
    assert task is not None and task.output_level == 6 and names(task) == [["f0"], ["f1"], ["f2"], ["f3"]]


def test_the_upper_half_of_a_split_compacts_its_old_and_new_tables_at_once() -> None:
    cut = [replace(table(f"c{n}", "a", "z"), start=b"m") for n in range(2)]
    assert len(names(pick([[*cut, table("f0", "m", "z"), table("f1", "n", "z")]], OPTIONS))) == 4
    assert names(pick([[*cut, table("f0", "l", "z"), table("f1", "n", "z")]], OPTIONS)) == [["c0"], ["c1"]]


def test_a_run_is_merged_when_newer_ones_outgrow_it() -> None:
    runs = [[table(name, "a", "z", size=size * MIB)] for name, size in (("b", 4), ("a", 4), ("x", 36))]
    task = pick([[table(f"f{n}", "a", "z") for n in range(4)], *FREE[:4], *runs], OPTIONS)
    assert task is not None and not task.bottommost and names(task)[:3] == [["a"], ["b"], ["f0"]]


def test_the_oldest_run_is_merged_before_newer_rows_could_double_the_space() -> None:
    flushed = [table(f"f{n}", "a", "z") for n in range(4)]
    for oldest in (table("x", "a", "z", size=6 * MIB), replace(table("x", "a", "z", size=99 * MIB), count=60)):
        task = pick([flushed, *FREE, [oldest]], OPTIONS)
        assert task is not None and task.bottommost and oldest in task.inputs


def test_the_last_level_is_never_full() -> None:
    levels: list[list[TableMeta]] = [[] for _level in range(7)]
    levels[6] = [table("x", "a", "z", size=10**18)]
    assert pick(levels, OPTIONS) is None


def test_all_of_it() -> None:
    assert pick_all([]) is None
    assert pick_all([[], [table("x", "a", "b")]]) is None
    assert names(pick_all([[], [table("x", "a", "b", tombstones=1)]])) == [["x"]]
    task = pick_all([[table("f0", "a", "b"), table("f1", "a", "b")], [table("x", "a", "b")], [table("y", "a", "b")]])
    assert names(task) == [["y"], ["x"], ["f0"], ["f1"]]
    assert task is not None and task.output_level == 2 and task.bottommost


def test_tables_that_do_not_overlap_move_down_unread() -> None:
    upper, lower = [table("x", "a", "b"), table("y", "e", "f")], [table("z", "c", "d")]
    task = pick_all([[], upper, lower])
    assert task is not None and task.move and task.output_level == 2 and sorted(names(task)) == [["x", "y"], ["z"]]
    for rewritten in ([[], upper, [table("z", "b", "d")]], [[], [table("x", "a", "b", tombstones=1)], lower]):
        task = pick_all(rewritten)
        assert task is not None and not task.move
    task = pick_all([[], upper, lower], outdated={"z"})
    assert task is not None and not task.move


def test_only_the_outdated_tables_of_a_merged_tablet_are_rewritten() -> None:
    task = pick_all([[], [table("x", "a", "b"), table("y", "c", "d"), table("z", "e", "f")]], outdated={"y"})
    assert task is not None and not task.move and names(task) == [["y"]]


def split(merged: list[int], pieces: int, name: int) -> list[TableMeta]:
    step = max(1, -(-len(merged) // pieces))
    parts = [merged[low : low + step] for low in range(0, len(merged), step)]
    return [table(f"{name}.{n}", f"{p[0]:03d}", f"{p[-1]:03d}") for n, p in enumerate(parts)]


@settings(max_examples=examples(100), deadline=None)
@given(
    flushes=st.lists(st.sets(st.integers(0, 199), min_size=1, max_size=20), min_size=1, max_size=40),
    pieces=st.integers(1, 6),
)
def test_levels_stay_disjoint_and_rows_never_overtake_newer_ones(flushes: list[set[int]], pieces: int) -> None:
    """Plays tasks on tables that are sets of (key, age) and checks order and coverage after each."""
    options = PickerOptions(l0_trigger=2)
    levels: list[list[TableMeta]] = [[] for _level in range(8)]
    rows: dict[str, dict[int, int]] = {}
    numbers = count()
    newest: dict[int, int] = {}
    for age, keys in enumerate(flushes):
        meta = split(sorted(keys), 1, next(numbers))[0]
        rows[meta.file_name] = dict.fromkeys(keys, age)
        newest.update(dict.fromkeys(keys, age))
        levels[0].append(meta)
        while (task := pick(levels, options)) is not None:
            merged: dict[int, int] = {}
            for meta in task.inputs:
                for key, its_age in rows.pop(meta.file_name).items():
                    assert merged.get(key, -1) < its_age, "an older row came after a newer one"
                    merged[key] = its_age
            inputs = set(task.inputs)
            levels = [[kept for kept in tables if kept not in inputs] for tables in levels]
            outputs = split(sorted(merged), pieces, next(numbers))
            for meta in outputs:
                low, high = int(meta.first_key), int(meta.last_key)
                rows[meta.file_name] = {key: its for key, its in merged.items() if low <= key <= high}
            levels[task.output_level] = sorted([*levels[task.output_level], *outputs], key=lambda meta: meta.first_key)
            assert check_levels(levels) == []
    found: dict[int, int] = {}
    for tables in reversed(levels):
        for meta in tables:
            found.update(rows[meta.file_name])
    assert found == newest


def test_the_checker_names_an_overlap() -> None:
    assert check_levels([[], [table("x", "a", "c"), table("y", "c", "d")]]) == [
        "Level 1: x ends at b'c' but y begins at b'c'."
    ]
