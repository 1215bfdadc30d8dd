"""What no seed reaches: `python -m tests.simulation --reach`. It measures branches with coverage.py.

The report begins with the code that deletes, expires, evicts, refuses or retries, since a bug there does most harm.
"""

import json
import re
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import coverage

from tests.simulation import important

ROOT = Path(__file__).parents[2]
LAYERS = ["tables", "queues", "topics", "locks", "layers"]
AREAS = {
    "node": ["node/shardkv_node"],
    "router": ["router/shardkv_router"],
    "control": ["shardkv/control"],
    "backup": ["shardkv/backup"],
    "layers": [f"shardkv/{name}" for name in LAYERS],
    "rights": ["shardkv/transport/security", "shardkv/transport/serving/guard.py"],
}
LEFT_OUT = ["*/__main__.py", "*/engine/tools/*", "*/engine/embedded/*", "*/blocking/*", "*/blocking.py"]
LEFT_OUT += ["*/compaction/worker*", "*/redis/scripts/*", "*/location/s3*.py"]
"""Commands, `Engine`, the generated twins of asyncio code, and what needs other processes or a server."""
RISKY = re.compile(r"delet|remov|drop|prun|trim|purg|expir|evict|refus|den[yi]|raise|retr[yi]|again", re.IGNORECASE)


class Reach:
    """Create it before the product is imported, so that its definitions count as reached."""

    def __init__(self):
        self._directory = Path(tempfile.mkdtemp(prefix="shardkv-reach-"))
        self._paths = [ROOT / path for paths in AREAS.values() for path in paths]

    def _coverage(self, name):
        include = [str(path / "*" if path.is_dir() else path) for path in self._paths]
        options = {"branch": True, "concurrency": "greenlet", "include": include, "omit": LEFT_OUT}
        measured = coverage.Coverage(str(self._directory / name), config_file=False, **options)
        measured.set_option("run:disable_warnings", ["no-data-collected"])
        measured.exclude(r"if TYPE_CHECKING:")
        return measured

    @contextmanager
    def measuring(self, name, states=()):
        """`states`: a set that has the marked states at the end of the block."""
        measured = self._coverage(f"run.{name}")
        measured.start()
        try:
            yield
        finally:
            measured.stop()
            measured.save()
            (self._directory / f"states.{name}").write_text("\n".join(states))

    def report(self):
        """Print the report. Returns whether all important states were reached."""
        try:
            files = self._files()
            states = {line for path in self._directory.glob("states.*") for line in path.read_text().splitlines()}
        finally:
            shutil.rmtree(self._directory)
        gaps = [gap for name, file in files.items() for gap in _gaps(name, file)]
        for title, is_risky in ("deletes, expires, evicts, refuses or retries", True), ("does anything else", False):
            print(f"\nNot reached, in code that {title}:")
            print("\n".join(f"  {text}" for text, risk in gaps if risk == is_risky))
        print()
        for area, paths in AREAS.items():
            sums = [file["summary"] for name, file in files.items() if name.startswith(tuple(paths))]
            reached, total = (sum(each[field] for each in sums) for field in ("covered_branches", "num_branches"))
            print(f"{area:8} {reached:5} of {total:5} branches, {reached / total:.0%}")
        missed = important.missed({name: {*file["executed_lines"]} for name, file in files.items()}, states)
        print(
            "\n".join(f"IMPORTANT and not reached: {name}" for name in missed) or "All important states were reached."
        )
        return not missed

    def _files(self):
        """Return the JSON report of coverage.py for each file, by its path in the repository."""
        total, report = self._coverage("total"), self._directory / "report.json"
        total.combine([str(path) for path in self._directory.glob("run.*")])
        sources = [each for path in self._paths for each in (path.rglob("*.py") if path.is_dir() else [path])]
        total.json_report([str(path) for path in sources], outfile=str(report))
        files = json.loads(report.read_text())["files"]
        return {str(Path(name).resolve().relative_to(ROOT)): file for name, file in sorted(files.items())}


def _gaps(name, file):
    """Yield a line for each function that never ran and each branch that was never taken, and whether it is risky."""
    lines = ["", *(ROOT / name).read_text().splitlines()]
    for function, region in file["functions"].items():
        if not region["executed_lines"] and region["missing_lines"]:
            if function:
                yield f"{name}:{region['missing_lines'][0]} {function} never runs", bool(RISKY.search(function))
            continue
        for source, target in region["missing_branches"]:
            if source in region["executed_lines"]:
                step = lines[target].strip() if target > 0 else "return"
                text = f"{name}:{source} {function}: {lines[source].strip()[:70]} -> {step[:60]}"
                yield text, bool(RISKY.search(f"{function} {step}"))
