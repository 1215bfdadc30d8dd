"""Time shardkv through each interface beside a peer, and print the table of docs/performance.md.

    python -m tests.bench.interfaces                             all rows
    python -m tests.bench.interfaces 'export*' cli.get           the rows whose names match
    python -m tests.bench.interfaces --beside ../old/.venv       also another installation, in the same turns

It needs the extras `test` and `bench`, and the Debian packages postgresql and redis-server. The data goes to TMPDIR.
"""

import argparse
import signal
import sys
from fnmatch import fnmatch
from pathlib import Path

from tests.bench.__main__ import machine_facts, paragraphs
from tests.bench.interfaces.comparison import ORDERS, Comparison
from tests.bench.interfaces.rows import ROWS


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        "python -m tests.bench.interfaces", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN", help="default: all rows")
    parser.add_argument("--rows", type=int, default=ORDERS, help=f"orders in the large input; default: {ORDERS}")
    parser.add_argument("--turns", type=int, default=3, help="turns of each side; default: 3")
    parser.add_argument("--beside", type=Path, metavar="VENV", help="a virtual environment with another shardkv")
    parser.add_argument("--list", action="store_true", help="only print the names of the rows")
    options = parser.parse_args(arguments)
    if unknown := [each for each in options.patterns if not any(fnmatch(name, each) for name in ROWS)]:
        parser.error(f"No row matches {unknown[0]}. Pass --list to see their names.")
    if options.rows <= 0 or options.turns <= 0:
        parser.error("--rows and --turns must be above 0.")
    if options.beside and not (options.beside / "bin/shardkv").exists():
        parser.error(f"{options.beside} has no bin/shardkv. Pass a virtual environment in which shardkv is installed.")
    names = [name for name in ROWS if any(fnmatch(name, each) for each in options.patterns)]
    if options.list:
        print("\n".join(f"{name:<24}{ROWS[name].title}" for name in names))
        return 0

    command = [parser.prog, *(f"'{each}'" for each in options.patterns if each != "*")]
    for name in ("rows", "turns"):
        command += [f"--{name} {value}"] if (value := getattr(options, name)) != parser.get_default(name) else []
    command += ["--beside VENV"] if options.beside else []
    with Comparison(options.rows, options.turns, options.beside) as comparison:
        print(f"`{' '.join(command)}` ({machine_facts()})", *paragraphs(comparison.method()), sep="\n\n", end="\n\n")
        for line in comparison.lines(names):
            print(line, flush=True)
    return 1 if comparison.failed else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stops the servers too
    sys.exit(main())
