"""Run random schedules of faults and operations on a simulated cluster. Exits with 1 on a finding."""

import argparse
import gc
import hashlib
import logging
import os
import random
import resource
import shlex
import shutil
import signal
import sys
import tempfile
import traceback
from contextlib import ExitStack, nullcontext
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from time import monotonic as real_monotonic
from time import process_time as real_cpu_s

CPU_S_MAX = 90
"""For one story. Its wall time has no limit, since it may run at idle priority."""
ASLEEP_S_MAX = 60
"""A story never waits for real time, so one that sleeps for this long is blocked."""
EXIT_CODE = "Exit code: "
COMMAND = "python -m tests.simulation"
_PLANNED = ("kind", "size", "workloads", "crowds", "faults", "operations", "features", "steps", "length")
_REPEATED = ("scenario", "without", *_PLANNED)


def parse():
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seconds", type=float, default=60, help="start no more seeds after this time (default: 60)")
    parser.add_argument("--cpu-seconds", type=float, help="start no more stories after this much CPU time")
    parser.add_argument("--seeds", type=int, help="run this many seeds, however long that takes")
    parser.add_argument("--keep-going", action="store_true", help="continue after a finding")
    parser.add_argument(
        "--reach",
        action="store_true",
        help="at the end, list the branches that no run has reached; exit with 1 if an important one is among them",
    )
    parser.add_argument("--plans", action="store_true", help="print what each seed draws, also without a finding")
    parser.add_argument("--trace", action="store_true", help="print the logs of all processes")
    parser.add_argument(
        "--scenario",
        help="run these, separated by commas, once each by default: scenarios, `all` of them, or the cases of "
        "interruptions.py whose names start so, such as hand_over/; `all/` is all cases",
    )
    parser.add_argument("--without", help="remove this rule of removals/__init__.py")
    parser.add_argument("--workloads", help="only these workloads, separated by commas")
    parser.add_argument("--features", help="these features, besides the drawn ones")
    parser.add_argument("--faults", help="only these faults")
    parser.add_argument("--operations", help="only these operations")
    parser.add_argument("--steps", help="strike at these failpoints")
    parser.add_argument("--size", help="nodes and replicas, such as 4,3")
    parser.add_argument(
        "--kind", choices=["churn", "calm", "steered", "busy", "outage", "storm"], help="only schedules of this kind"
    )
    parser.add_argument("--crowds", help="only these crowds")
    parser.add_argument("--length", type=float, default=0, help="the simulated seconds of a schedule, until faults end")
    parser.add_argument("--shuffle", action="store_true", help="run the scenarios in an order that the seed draws")
    parser.add_argument("--batch", action="store_true", help="import once, and run each line of options on stdin")
    return parser, parser.parse_args()


def main():
    parser, options = parse()
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets of strings
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    gc.disable()
    from tests.simulation.world import seams

    reach = import_module("tests.simulation.reach").Reach() if options.reach else None
    measuring = reach.measuring if reach else lambda *arguments: nullcontext()
    with measuring("imports"):
        seams.install()
        stories = _stories(parser, options)
    if options.batch:
        for line in sys.stdin:
            options = parser.parse_args(shlex.split(line))
            failures = _run(_stories(parser, options), options, measuring)
            print(f"{EXIT_CODE}{1 if failures else 0}", flush=True)
        return 0
    failures = _run(stories, options, measuring)
    has_gaps = reach and not reach.report()
    return 1 if failures or has_gaps else 0


def _run(stories, options, measuring):
    """Run the stories with each seed, and return how many runs had a finding."""
    from tests.simulation.world import scheduler

    names = list(stories)
    if options.shuffle:
        random.Random(options.seed).shuffle(names)
    seeds = options.seeds or (1 if options.scenario else None)
    cpu_s_max = options.cpu_seconds or float("inf")
    end, runs, failures, cpu_s = real_monotonic() + options.seconds, 0, 0, 0.0
    for seed in range(options.seed, options.seed + seeds) if seeds else count(options.seed):
        for name in names:
            tell = partial(_tell, stories[name], name, seed, options)
            is_clean, used_s = _in_child(tell, measuring(runs, scheduler.states))
            runs, failures, cpu_s = runs + 1, failures + (not is_clean), cpu_s + used_s
            if not is_clean:
                chosen = {each: getattr(options, each) for each in _REPEATED} | {"scenario": name}
                arguments = "".join(f" --{each} {shlex.quote(str(value))}" for each, value in chosen.items() if value)
                print(f"  To replay it: {COMMAND} --seed {seed} --seeds 1{arguments} --trace")
            if cpu_s >= cpu_s_max:
                break
        is_over = cpu_s >= cpu_s_max if options.cpu_seconds else not seeds and real_monotonic() >= end
        if is_over or (failures and not options.keep_going):
            break
    print(f"{runs} runs, {failures} with findings, {cpu_s:.1f} s of CPU: {60 * runs / cpu_s:.0f} per CPU-minute")
    return failures


def _stories(parser, options):
    """Return the stories to run for each seed, by name."""
    from tests.simulation import interruptions, plan, removals, scenarios, schedule
    from tests.simulation.workloads import catalog, crowds, operations
    from tests.simulation.world import faults

    def names(option, valid):
        chosen = tuple(filter(None, (getattr(options, option) or "").split(",")))
        if not set(chosen) <= set(valid):
            parser.error(f"--{option} takes: {', '.join(valid)}")
        return chosen

    if "/" in (options.scenario or ""):
        starts = tuple(start.removeprefix("all/") for start in options.scenario.split(","))
        cases = {name: story for name, story in interruptions.CASES.items() if name.startswith(starts)}
        if unknown := [start for start in starts if not any(name.startswith(start) for name in cases)]:
            parser.error(f"No case starts with {unknown[0]}. The first one is {next(iter(interruptions.CASES))}.")
        return cases
    if chosen := names("scenario", ["all", *scenarios.SCENARIOS]):
        return {name: story for name, story in scenarios.SCENARIOS.items() if {name, "all"} & {*chosen}}
    names("without", removals.REMOVALS)
    given = plan.Plan(
        kind=options.kind or "",
        size=tuple(map(int, names("size", list("1234567")))),
        workloads=names("workloads", catalog.WORKLOADS) or ("crowds",) * bool(options.crowds),
        crowds=names("crowds", crowds.CROWDS),
        faults=names("faults", faults.FAULTS),
        operations=names("operations", operations.OPERATIONS),
        features=names("features", plan.FEATURES),
        steps=names("steps", faults.STEPS),
        length=options.length,
    )
    return {"": partial(schedule.run_schedule, given)}


def _in_child(call, measuring):
    """Run `call` in a copy of this process, in a new directory. Returns its result, and its CPU time."""
    sys.stdout.flush()
    directory = tempfile.mkdtemp(prefix=f"shardkv-{real_monotonic()}-", dir=_memory_directory())
    if not (child := os.fork()):
        os.chdir(directory)
        resource.setrlimit(resource.RLIMIT_CPU, (CPU_S_MAX, CPU_S_MAX + 10))
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        is_clean = False
        try:
            with measuring:
                is_clean = call()
        finally:
            sys.stdout.flush()
            os._exit(not is_clean)
    try:
        status, usage = _wait_for(child)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return status == 0, usage.ru_utime + usage.ru_stime


def _wait_for(child):
    """Return its exit status and its use of resources. If it is blocked, let it report where."""
    last_seen = None

    def check(number, frame):
        nonlocal last_seen
        state, *counters = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
        if state == "S" and counters == last_seen:
            os.kill(child, signal.SIGXCPU)
        last_seen = counters
        signal.alarm(ASLEEP_S_MAX)

    signal.signal(signal.SIGALRM, check)
    signal.alarm(ASLEEP_S_MAX)
    os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)  # its pid stays valid for `check`
    signal.alarm(0)
    return os.wait4(child, 0)[1:]


def _memory_directory():
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def _tell(story, name, seed, options):
    """Run one story, and print its result. Returns whether it had no finding."""
    from tests.simulation import removals
    from tests.simulation.checks import ending, waivers
    from tests.simulation.world import scheduler

    digest, drawn = hashlib.sha256(), []
    scheduler.note.listeners.append(lambda line: drawn.extend(line.split(" DREW ")[1:]))
    scheduler.note.listeners += [lambda line: digest.update(line.encode()), *[print] * options.trace]
    logging.basicConfig(level=logging.INFO, handlers=[ending.LogChecker()], format="%(message)s")
    signal.signal(signal.SIGXCPU, partial(_give_up, drawn))
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # as an exception, it would become a finding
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
    times = f"{seconds:.0f} s in {real_cpu_s():.1f} s of CPU"
    print(f"{name or 'seed'} {seed}: {times}, {calls} results, trace {digest.hexdigest()[:8]}")
    if report := waivers.report():
        print(report)
    for finding in scheduler.findings[:3]:
        print(f"  FINDING {finding}")
    for plan in drawn if scheduler.findings or options.plans else ():
        print(f"  It drew: {plan}")
    return not scheduler.findings


def _give_up(drawn, number, frame):
    print(f"  FINDING The story does not end.\n{''.join(traceback.format_stack(frame))}")
    print("".join(f"  It drew: {plan}\n" for plan in drawn), end="", flush=True)
    os._exit(1)


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    os._exit(code)  # freeing 900 modules takes as long as a short story
