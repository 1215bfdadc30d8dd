"""Every test is in exactly one part, and the parts are contiguous and equally long."""

import json
from collections import Counter
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from tests.battery.parts import DURATIONS, PART_S, WORKERS, Timeline, slow_durations

ROOT = Path(__file__).parents[2]
FILES = [f"tests/test_{letter}.py" for letter in "abcd"]


def ids(file, count):
    return [f"{file}::test_{number}" for number in range(count)]


@given(
    st.dictionaries(st.sampled_from([*FILES, *ids(FILES[1], 5), "tests/test_deleted.py"]), st.integers(1, 5000)),
    st.integers(1, 9),
    st.integers(1, 40),
)
def test_a_test_is_in_a_part_that_collects_its_file_whatever_the_durations(durations, size, count):
    timeline, in_order = Timeline(FILES, durations), []
    for file in [*FILES, "tests/unusual_test.py"]:
        parts = timeline.parts_of_tests(file, ids(file, size), count)
        assert len(parts) == size
        assert {*parts} <= {*timeline.parts_of_file(file, count)} <= {*range(1, count + 1)}
        in_order += parts
    assert in_order == sorted(in_order)


def test_parts_have_equal_durations():
    timeline = Timeline(FILES[:2], {FILES[0]: 100, FILES[1]: 300})
    parts = [part for file in FILES[:2] for part in timeline.parts_of_tests(file, ids(file, 30), 4)]
    assert Counter(parts) == {1: 30, 2: 10, 3: 10, 4: 10}


def test_a_slow_test_takes_the_place_of_many():
    file = FILES[0]
    timeline = Timeline([file], {file: 200, f"{file}::test_0": 100})
    assert timeline.parts_of_tests(file, ids(file, 5), 2) == [1, 2, 2, 2, 2]


def test_the_simulation_comes_first():
    simulation = "tests/simulation/test_a.py"
    assert Timeline(["tests/cluster/test_a.py", simulation, "tests/worlds/test_a.py"], {}).files(1, 4) == [simulation]


def test_the_number_of_parts_follows_the_durations():
    assert Timeline(FILES, dict.fromkeys(FILES, 2 * PART_S * WORKERS)).part_count() == 8


def test_only_slow_files_and_tests_are_recorded():
    seconds = {"a.py::slow": 70.2, "a.py::quick": 5, "b.py::only": 90, "c.py::quick": 3}
    assert slow_durations(seconds) == {"a.py": 75, "a.py::slow": 70, "b.py": 90}


def test_the_recorded_durations_are_those_of_existing_files():
    files = {name.partition("::")[0] for name in json.loads((ROOT / DURATIONS).read_text())}
    assert [file for file in files if not (ROOT / file).exists()] == [], f"Rename or delete these in {DURATIONS}."
