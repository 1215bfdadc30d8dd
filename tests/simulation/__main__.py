"""Run random schedules of faults and operations on a simulated cluster. Exits with 1 on a finding."""

import argparse
import gc
import hashlib
import logging
import os
import random
import resource
import shutil
import signal
import sys
import tempfile
import traceback
from contextlib import ExitStack
from functools import partial
from itertools import count
from time import monotonic as real_monotonic

CPU_S_MAX, REAL_S_MAX = 90, 400
"""For one story."""
COMMAND = "python -m tests.simulation"
_REPEATED = ("scenario", "without", "faults", "operations", "steps", "size", "kind", "crowds", "length")


def parse():
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seconds", type=float, default=60, help="start no more seeds after this time (default: 60)")
    parser.add_argument("--seeds", type=int, help="run this many seeds, however long that takes")
    parser.add_argument("--keep-going", action="store_true", help="continue after a finding")
    parser.add_argument("--trace", action="store_true", help="print the logs of all processes")
    parser.add_argument(
        "--scenario",
        help="run these, separated by commas, once each by default: scenarios, `all` of them, or the cases of "
        "interruptions.py whose names start so, such as hand_over/",
    )
    parser.add_argument("--without", help="remove this rule of removals/__init__.py")
    parser.add_argument("--faults", help="only these faults, separated by commas")
    parser.add_argument("--operations", help="only these operations")
    parser.add_argument("--steps", help="strike at these failpoints")
    parser.add_argument("--size", help="nodes and replicas, such as 4,3")
    parser.add_argument(
        "--kind", choices=["churn", "calm", "busy", "outage", "storm"], help="only schedules of this kind"
    )
    parser.add_argument("--crowds", help="only these crowds")
    parser.add_argument("--length", type=float, default=0, help="the simulated seconds of a schedule, until faults end")
    parser.add_argument("--transactions", action="store_true", help="only schedules with transactions")
    parser.add_argument("--watchers", action="store_true", help="only schedules with watchers")
    parser.add_argument("--balance", action="store_true", help="only schedules with automatic moves")
    return parser, parser.parse_args()


def main():
    parser, options = parse()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets of strings
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.disable()
    from tests.simulation.world import seams

    seams.install()
    stories = _stories(parser, options)
    seeds = options.seeds or (1 if options.scenario else None)
    end, runs, failures, cpu_s = real_monotonic() + options.seconds, 0, 0, 0.0
    for seed in range(options.seed, options.seed + seeds) if seeds else count(options.seed):
        for name, story in stories.items():
            is_clean, used_s = _in_child(partial(_tell, story, name, seed, options))
            runs, failures, cpu_s = runs + 1, failures + (not is_clean), cpu_s + used_s
            if not is_clean:
                chosen = {each: getattr(options, each) for each in _REPEATED} | {"scenario": name}
                arguments = "".join(f" --{option} {value}" for option, value in chosen.items() if value)
                arguments += " --transactions" * options.transactions + " --watchers" * options.watchers
                arguments += " --balance" * options.balance
                print(f"  To replay it: {COMMAND} --seed {seed} --seeds 1{arguments} --trace")
        if (failures and not options.keep_going) or (not seeds and real_monotonic() >= end):
            break
    print(f"{runs} runs, {failures} with findings, {cpu_s:.1f} s of CPU: {60 * runs / cpu_s:.0f} per CPU-minute")
    return 1 if failures else 0


def _stories(parser, options):
    """Return the stories to run for each seed, by name."""
    from tests.simulation import interruptions, removals, scenarios, schedule
    from tests.simulation.workloads import crowds, operations
    from tests.simulation.world import faults

    def names(option, valid):
        chosen = tuple(filter(None, (getattr(options, option) or "").split(",")))
        if not set(chosen) <= set(valid):
            parser.error(f"--{option} takes: {', '.join(valid)}")
        return chosen

    if "/" in (options.scenario or ""):
        starts = tuple(options.scenario.split(","))
        cases = {name: story for name, story in interruptions.CASES.items() if name.startswith(starts)}
        if unknown := [start for start in starts if not any(name.startswith(start) for name in cases)]:
            parser.error(f"No case starts with {unknown[0]}. The first one is {next(iter(interruptions.CASES))}.")
        return cases
    if chosen := names("scenario", ["all", *scenarios.SCENARIOS]):
        return {name: story for name, story in scenarios.SCENARIOS.items() if {name, "all"} & {*chosen}}
    names("without", removals.REMOVALS)
    mix = schedule.Mix(
        names("faults", faults.FAULTS),
        names("operations", operations.OPERATIONS),
        names("steps", faults.STEPS),
        tuple(map(int, names("size", list("1234567")))),
        options.transactions,
        options.watchers,
        options.kind or "",
        names("crowds", crowds.CROWDS),
        options.length,
        options.balance,
    )
    return {"": partial(schedule.run_schedule, mix)}


def _in_child(call):
    """Run `call` in a copy of this process, in a new directory. Returns its result, and its CPU time."""
    sys.stdout.flush()
    directory = tempfile.mkdtemp(prefix=f"shardkv-{real_monotonic()}-", dir=_memory_directory())
    if not (child := os.fork()):
        os.chdir(directory)
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX + 10))
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        is_clean = False
        try:
            is_clean = call()
        finally:
            sys.stdout.flush()
            os._exit(not is_clean)
    try:
        _, status, usage = os.wait4(child, 0)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return status == 0, usage.ru_utime + usage.ru_stime


def _memory_directory():
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def _tell(story, name, seed, options):
    """Run one story, and print its result. Returns whether it had no finding."""
    from tests.simulation import removals
    from tests.simulation.checks import ending
    from tests.simulation.world import scheduler

    digest = hashlib.sha256()
    scheduler.note.listeners += [lambda line: digest.update(line.encode()), *[print] * options.trace]
    logging.basicConfig(level=logging.INFO, handlers=[ending.LogChecker()], format="%(message)s")
    signal.signal(signal.SIGXCPU, _give_up), signal.signal(signal.SIGALRM, _give_up), signal.alarm(REAL_S_MAX)
    scheduler.rng.seed(seed), random.seed(seed)
    calls = 0
    try:
        with ExitStack() as patches:
            if options.without:
                removals.REMOVALS[options.without].apply(patches)
            told = story() if name else story(seed)
            told.finish()
            calls = told.cluster.history.calls
    except BaseException:  # noqa: BLE001
        scheduler.found(traceback.format_exc())
    seconds = scheduler.peek() - scheduler.START_S
    print(f"{name or 'seed'} {seed}: {seconds:.0f} s, {calls} results, trace {digest.hexdigest()[:8]}")
    for finding in scheduler.findings[:3]:
        print(f"  FINDING {finding}")
    return not scheduler.findings


def _give_up(number, frame):
    print(f"  FINDING The story does not end.\n{''.join(traceback.format_stack(frame))}", flush=True)
    os._exit(1)


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    os._exit(code)  # freeing 900 modules takes as long as a short story
