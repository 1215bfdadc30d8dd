"""Run the simulation, the model and the property tests with new seeds, at idle priority.

Exits with 1 on a finding, and with 2 if no run has finished.
"""

import argparse
import os
import random
import signal
import sys
import time
from collections import Counter

from tests.search.signals import interrupt, stop_on_signals
from tests.search.turns import SHARES, SIMULATED, TURN_CPU_S, PytestTurn, SimulationTurn, files_of
from tests.simulation.checks.waivers import WAIVERS

SEEDS = range(10**6, 10**12)
"""Those of the proof are lower."""
POLL_INTERVAL_S = 0.2


def parse():
    parser = argparse.ArgumentParser(prog="python -m tests.search", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="how long to search (default: 30)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="runs at once (default: one for each core)")
    parser.add_argument("--only", nargs="+", choices=SHARES, default=[*SHARES], help="these kinds (default: all)")
    options = parser.parse_args()
    if not (options.minutes > 0 and options.jobs > 0):
        parser.error("--minutes and --jobs must be above 0.")
    return options


class Search:
    def __init__(self, kinds):
        self._kinds = kinds
        self._files = {kind: files_of(kind) for kind in kinds if kind not in SIMULATED}
        self._turns = []
        self._is_busy = False
        self._wall_s = Counter()
        self._cpu_s = Counter()
        self._started_s = time.monotonic()
        self._counted_cpu_s = _children_cpu_s()
        self.runs = Counter()
        self.findings = []
        self._waived = []

    def run(self, seconds, jobs):
        try:
            while self._elapsed_s() < seconds:
                while len(self._turns) < jobs:
                    self._turns.append(self._start(self._next_kind()))
                time.sleep(POLL_INTERVAL_S)
                for turn in list(self._turns):
                    if turn.process.poll() is not None:
                        self._finish(turn)
        except KeyboardInterrupt:
            print("Interrupted.")
        finally:
            signal.signal(signal.SIGINT, signal.SIG_IGN)  # a second Ctrl-C would leave turns running
            for turn in list(self._turns):
                turn.is_cut_short = turn.process.poll() is None
                interrupt([turn.process])
                self._finish(turn)

    def _elapsed_s(self):
        return time.monotonic() - self._started_s

    def _next_kind(self):
        """Return the kind that is furthest behind its share. Tests on real time wait while the machine is busy."""
        spent_s = self._wall_s.copy()
        for turn in self._turns:
            spent_s[turn.kind] += max(TURN_CPU_S, time.monotonic() - turn.started_s)
        kinds = [kind for kind in self._kinds if kind in SIMULATED or not self._is_busy] or self._kinds
        return min(kinds, key=lambda kind: (spent_s[kind] + TURN_CPU_S) / SHARES[kind])

    def _start(self, kind):
        seed = random.choice(SEEDS)
        return SimulationTurn(kind, seed) if kind in SIMULATED else PytestTurn(kind, seed, next(self._files[kind]))

    def _finish(self, turn):
        self._turns.remove(turn)
        self._is_busy = turn.machine_was_busy()
        self._wall_s[turn.kind] += time.monotonic() - turn.started_s
        self._cpu_s[turn.kind] += _children_cpu_s() - self._counted_cpu_s
        self._counted_cpu_s = _children_cpu_s()
        runs, findings = turn.outcome()
        self.runs[turn.kind] += runs
        self.findings += findings
        self._waived += turn.waived
        for note in turn.notes:
            print(note)
        for finding in findings:
            print(f"\nA finding in {turn.kind}:\n{finding.text.rstrip()}\nTo repeat it: {finding.command}\n")
        print(f"{self._elapsed_s():5.0f} s: {self.runs.total()} runs, {len(self.findings)} findings", flush=True)

    def print_effort(self):
        print(f"\n{'kind':14}{'runs':>7}{'CPU minutes':>13}")
        for kind in self._kinds:
            print(f"{kind:14}{self.runs[kind]:7}{self._cpu_s[kind] / 60:13.1f}")
        print(f"{'total':14}{self.runs.total():7}{self._cpu_s.total() / 60:13.1f}")
        print(f"\n{'waiver':18}{'runs':>7}{'times':>9}")
        for name in WAIVERS:
            counts = [each[name] for each in self._waived if name in each]
            print(f"{name:18}{len(counts):7}{sum(counts):9}")
        print(f"\n{len(self.findings)} findings in {self._elapsed_s() / 60:.1f} minutes.")
        for finding in self.findings:
            print(f"  {finding.command}")


def _children_cpu_s():
    times = os.times()
    return times.children_user + times.children_system


def main():
    options = parse()
    stop_on_signals()
    search = Search(options.only)
    search.run(options.minutes * 60, options.jobs)
    search.print_effort()
    if search.findings:
        return 1
    if not search.runs.total():
        print("No run has finished. Search for longer, or on a less busy machine.")
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
