"""Install the servers, run the next part of the battery, and show which parts have passed on this commit.

Exits with 1 if a part that it ran has failed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.battery.parts import DURATIONS, Timeline, slow_durations

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / ".battery"


def parse(count):
    parser = argparse.ArgumentParser(prog="python -m tests.battery", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--part", type=int, nargs="+", choices=range(1, count + 1), metavar="K", help="run these parts")
    choice.add_argument("--all", action="store_true", help="run every part that has not passed")
    choice.add_argument("--status", action="store_true", help="only show the results")
    choice.add_argument("--json", action="store_true", help="only show the results, as JSON")
    choice.add_argument("--save-durations", action="store_true", help=f"rewrite {DURATIONS} from the results")
    return parser.parse_args()


def main():
    battery = Battery()
    options = parse(battery.count)
    if options.json:
        print(json.dumps(battery.status(), indent=2))
        return 0
    if options.save_durations:
        battery.save_durations()
        return 0
    pending = battery.pending()
    chosen = [] if options.status else options.part or (pending if options.all else pending[:1])
    if chosen:
        battery.require_unchanged()
        subprocess.run([ROOT / "tests/servers.sh", "--long"], check=True)
    passed = [battery.run(part) for part in chosen]
    print(describe(battery.status()))
    return 0 if all(passed) else 1


class Battery:
    """The parts of the commit that is checked out, and their results."""

    def __init__(self):
        self.commit = git("rev-parse", "HEAD")
        self.timeline = Timeline.of_project(ROOT)
        self.count = self.timeline.part_count()
        self.parts = range(1, self.count + 1)

    def result(self, part):
        file = self._result_file(part)
        return json.loads(file.read_text()) if file.exists() else {"state": "not run"}

    def _result_file(self, part):
        return RESULTS / self.commit / f"{part}-of-{self.count}.json"

    def pending(self):
        """Return the parts that have not passed. Failed ones come last, so that they do not hold up the others."""
        return [part for state in ("not run", "failed") for part in self.parts if self.result(part)["state"] == state]

    def require_unchanged(self):
        if git("status", "--porcelain") or git("rev-parse", "HEAD") != self.commit:
            sys.exit(
                f"The files differ from commit {self.commit[:8]}, so a result would not count for it. "
                f"Commit your changes, or run `tests/run.sh --long --part K/{self.count}`."
            )

    def run(self, part):
        """Run a part, store its result, and return whether it passed."""
        print(f"Running part {part}/{self.count} on commit {self.commit[:8]}.", flush=True)
        variables = os.environ | {"PYTEST_ADDOPTS": ""}  # it could deselect tests
        started = time.monotonic()
        with tempfile.NamedTemporaryFile("r") as file:
            command = [ROOT / "tests/run.sh", "--long", f"--part={part}/{self.count}", f"--part-report={file.name}"]
            code = subprocess.run(command, env=variables, check=False).returncode
            report = file.read()
        if not report:
            sys.exit(f"Part {part} ended without a result, with exit code {code}.")
        self.require_unchanged()
        result = {"state": "failed" if code else "passed", "seconds": round(time.monotonic() - started)}
        before = self.result(part)
        result["failed_earlier"] = sorted({*before.get("failed_earlier", ()), *before.get("failed", ())})
        self._result_file(part).parent.mkdir(parents=True, exist_ok=True)
        self._result_file(part).write_text(json.dumps(result | json.loads(report)))
        return code == 0

    def status(self):
        parts = []
        for part in self.parts:
            files, result = self.timeline.files(part, self.count), self.result(part)
            result.pop("seconds_by_test", None)
            parts.append({"part": part, "first_file": files[0], "last_file": files[-1], **result})
        return {"commit": self.commit, "passed": not self.pending(), "parts": parts}

    def save_durations(self):
        if pending := self.pending():
            sys.exit(f"Part {pending[0]} has not passed on this commit. Run `python -m tests.battery --all` first.")
        seconds = {test: each for part in self.parts for test, each in self.result(part)["seconds_by_test"].items()}
        (ROOT / DURATIONS).write_text(json.dumps(slow_durations(seconds), indent=2) + "\n")


def describe(status):
    parts = status["parts"]
    passed = sum(part["state"] == "passed" for part in parts)
    lines = [f"{passed} of {len(parts)} parts have passed on commit {status['commit'][:8]}."]
    for part in parts:
        lines.append(f"{part['part']:3}  {part['state']:7}  {part['first_file']} to {part['last_file']}")
        if part["state"] != "not run":
            counts = f"{part['passed']} passed, {len(part['failed'])} failed, {len(part['skipped'])} skipped"
            details = [f"{counts} in {part['seconds']} s"]
            details += [f"failed: {test}" for test in part["failed"]]
            flaky = [test for test in part.get("failed_earlier", ()) if test not in part["failed"]]
            details += [f"failed in an earlier run: {test}" for test in flaky]
            details += [f"skipped: {test}: {message}" for test, message in part["skipped"].items()]
            lines += [" " * 14 + detail for detail in details]
    return "\n".join(lines)


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    sys.exit(main())
