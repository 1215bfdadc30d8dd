"""Lays the test files end to end, each as long as its duration, and cuts that line into equal parts.

The place of a file does not depend on its content, so a part imports only its own files.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path

DURATIONS = "tests/battery/durations.json"
WORKERS = 5
"""The processes of `tests/run.sh --long`. Durations are measured while all of them run."""
PART_S = 600
SLOW_FILE_S, SLOW_TEST_S = 20, 60
"""Shorter durations are not recorded, which keeps the list small."""
UNRECORDED_FILE_S = 4


class Timeline:
    """The start and end of each test file, in seconds."""

    def __init__(self, files: Sequence[str], durations: Mapping[str, float]) -> None:
        self._durations = durations
        self._spans = {}
        self._total_s = 0
        # The simulation comes first: it needs no servers, and shares at most one part with other tests.
        for file in sorted(files, key=lambda file: (not file.startswith("tests/simulation/"), file)):
            start = self._total_s
            self._total_s += durations.get(file, UNRECORDED_FILE_S)
            self._spans[file] = (start, self._total_s)

    @classmethod
    def of_project(cls, root: Path) -> "Timeline":
        files = [path.relative_to(root).as_posix() for path in root.glob("tests/**/test_*.py")]
        return cls(files, json.loads((root / DURATIONS).read_text()))

    def part_count(self) -> int:
        """Return the number of parts for which each takes about PART_S."""
        return max(1, round(self._total_s / WORKERS / PART_S))

    def files(self, part: int, count: int) -> list[str]:
        """Return the files that may have tests in a part. Parts are numbered from 1 to `count`."""
        return [file for file in self._spans if part in self.parts_of_file(file, count)]

    def parts_of_file(self, file: str, count: int) -> range:
        start, end = self._span(file)
        return range(self._part_at(start, count), self._part_at(end, count) + 1)

    def parts_of_tests(self, file: str, tests: Sequence[str], count: int) -> list[int]:
        """Return the part of each test, given the ids of all tests of a file.

        Tests without a recorded duration have equal shares of the time that the others leave.
        """
        start, end = self._span(file)
        recorded = [self._durations[test] for test in tests if test in self._durations]
        share_s = max(1, end - start - sum(recorded)) / max(1, len(tests) - len(recorded))
        lengths = [self._durations.get(test, share_s) for test in tests]
        scale = (end - start) / sum(lengths)
        parts = []
        for length in lengths:
            parts.append(self._part_at(start + scale * length / 2, count))
            start += scale * length
        return parts

    def _span(self, file: str) -> tuple[float, float]:
        """A file that pytest collects under another name than test_*.py comes last."""
        return self._spans.get(file, (self._total_s, self._total_s))

    def _part_at(self, seconds: float, count: int) -> int:
        return min(count, 1 + int(seconds * count / self._total_s))


def slow_durations(seconds_by_test: Mapping[str, float]) -> dict[str, int]:
    """Return the content of DURATIONS: the slow files, and the slow tests that share a file with others."""
    by_file = {}
    for test, seconds in seconds_by_test.items():
        by_file.setdefault(test.partition("::")[0], {})[test] = seconds
    slow = {}
    for file, tests in by_file.items():
        if sum(tests.values()) >= SLOW_FILE_S:
            slow[file] = sum(tests.values())
        if len(tests) > 1:
            slow |= {test: seconds for test, seconds in tests.items() if seconds >= SLOW_TEST_S}
    return {name: round(seconds) for name, seconds in sorted(slow.items())}
