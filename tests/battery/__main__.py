"""Install the servers, and run every test that has not passed on its present inputs. Exits with 1 unless all have."""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.battery.inputs import DURATIONS, Inputs
from tests.battery.lanes import ALWAYS_QUICK, DEFAULT_WORKERS, LONG_WORKERS, UNRECORDED_S, Lanes, jobs_of
from tests.battery.pool import Pool, stop_on_signals
from tests.battery.results import Results

ROOT = Path(__file__).resolve().parents[2]
DEFAULT_CPU_S_MAX = 400
"""The budget of the default tests: two cores give about this much in four minutes."""
UNSET_VARIABLES = (
    "PYTEST_ADDOPTS",  # could deselect tests
    "SEARCH_SEED",  # does deselect them
    "PYTHONDONTWRITEBYTECODE",  # each new process would compile the sources again
)


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.battery", description=__doc__)
    parser.add_argument("paths", nargs="*", type=Path, help="only these files or folders; installs nothing")
    parser.add_argument("--default", action="store_true", help="only the default tests, which may skip")
    parser.add_argument("--quick", action="store_true", help="like --default, without most of the slow files")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--again", action="store_true", help="also run the tests that have passed")
    choice.add_argument("--status", action="store_true", help="only show the results")
    choice.add_argument("--json", action="store_true", help="only show the results and durations, as JSON")
    choice.add_argument("--save-durations", action="store_true", help=f"copy the recorded durations to {DURATIONS}")
    options = parser.parse_args()
    options.default |= options.quick
    return options


def main():
    options = parse()
    only_reads = options.status or options.json or options.save_durations
    if not (only_reads or options.default or options.paths):
        subprocess.run([ROOT / "tests/servers.sh", "--long"], check=True)
    inputs = Inputs(ROOT)
    files = chosen_files(inputs.test_files, options.paths)
    if options.quick:
        slow = json.loads((ROOT / DURATIONS).read_text())
        files = [file for file in files if file not in slow or file in ALWAYS_QUICK]
    kinds = [False] if options.default else [False, True]
    jobs = [job for is_long in kinds for file in files for job in jobs_of(file, is_long=is_long)]
    results = Results(ROOT / ".battery", inputs, jobs)
    if options.json:
        entries = {str(job): {"state": result.state, **vars(result)} for job, result in results.by_job.items()}
        print(json.dumps({"passed": not results.pending(), "files": entries}, indent=2))
    elif options.status:
        print_status(results)
    elif options.save_durations:
        slow = {name: round(each) for name, each in sorted(durations(results).items()) if each >= 3 * UNRECORDED_S}
        existing = {name: each for name, each in slow.items() if name.split()[0] in inputs.test_files}
        (ROOT / DURATIONS).write_text(json.dumps(existing, indent=2) + "\n")
    else:
        return prove(results, options)
    return 0


def chosen_files(files, paths):
    chosen = set()
    for path in paths:
        folder = path.resolve()
        if not (found := {file for file in files if (ROOT / file).is_relative_to(folder)}):
            sys.exit(f"There are no tests in {path}. Pass a file or a folder of tests/.")
        chosen |= found
    return sorted(chosen or files)


def durations(results):
    """Return the wall time of each job: as recorded here, or else as committed."""
    recorded = {str(job): result.wall_s for job, result in results.by_job.items() if result.wall_s is not None}
    return json.loads((ROOT / DURATIONS).read_text()) | recorded


def prove(results, options):
    """Run the pending jobs, print the outcome, and return the exit code."""
    if options.again:
        results.forget_passes(results.by_job)
    has_finished = run(results)
    print_costs(results)
    print_status(results)
    print(", ".join(f"{results.counts[state]} {state}" for state in ("passed", "failed", "skipped")))
    if not has_finished:
        return 1
    if options.default:
        return int(any(result.failed or not result.is_complete for result in results.by_job.values()))
    return int(bool(results.pending() or results.disturbed))


def run(results):
    """Return False if it was interrupted."""
    os.chdir(ROOT)
    for name in UNSET_VARIABLES:
        os.environ.pop(name, None)
    stop_on_signals()
    directory = Path(tempfile.mkdtemp(prefix="shardkv-tests-"))
    pool = Pool(Lanes(ROOT, results.pending(), durations(results)), results, directory)
    has_finished = False
    try:
        pool.run(DEFAULT_WORKERS)
        pool.run(LONG_WORKERS)
        has_finished = True
    except KeyboardInterrupt:
        print("Interrupted. `python -m tests.battery` continues from here.")
    finally:
        results.save()
    if results.counts["failed"]:
        print(f"The logs, and the files of the failed tests, are in {directory}.")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    return has_finished


def print_costs(results):
    if not results.cpu_s:
        return
    print(f"\nThis run took {results.elapsed_s():.0f} s, and {results.cpu_s.total():.0f} s of CPU. Costliest files:")
    for job, cpu_s in results.cpu_s.most_common(10):
        print(f"{cpu_s:7.1f} s  {job}")
    default_s = sum(cpu_s for job, cpu_s in results.cpu_s.items() if not job.is_long)
    if default_s > DEFAULT_CPU_S_MAX:
        print(f"The default tests used {default_s:.0f} s of CPU, and their budget is {DEFAULT_CPU_S_MAX} s.")


def print_status(results):
    for result in results.by_job.values():
        for test, message in result.skipped.items():
            print(f"skipped: {test}: {message}")
        for test in sorted({*result.failed_earlier} - {*result.failed}):
            print(f"failed in an earlier run: {test}")
        for test in result.failed:
            print(f"failed: {test}")
    if disturbed := {job.file for job in results.disturbed}:
        print(f"The inputs of {len(disturbed)} files were edited during the run, so their results are not kept.")
    files = {job.file for job in results.by_job}
    passed = files - {job.file for job in results.pending()} - disturbed
    print(f"{len(passed)} of {len(files)} files count as passed for the battery.")


if __name__ == "__main__":
    sys.exit(main())
