"""The command line of a benchmark that consists of named parts."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Mapping

from tests.bench.report import heading, machine, machine_lines


def run_parts(description: str | None, parts: Mapping[str, Callable[[float], object]], *, timed: bool = False) -> None:
    """Run the parts that the command line names, or all. Each gets `--scale`. `timed`: print how long each took."""
    width = max(map(len, parts)) + 2
    parser = argparse.ArgumentParser(
        description=description,
        epilog="\n".join(f"{name:<{width}}{part.__doc__}" for name, part in parts.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("parts", nargs="*", default=list(parts), metavar="PART")
    parser.add_argument("--scale", type=float, default=1)
    options = parser.parse_args()
    if unknown := set(options.parts) - parts.keys():
        parser.error(f"unknown parts: {', '.join(unknown)}")
    print(*machine_lines(machine(), {}, []), heading("", ["ours", "other"]), sep="\n")
    for name in options.parts:
        started = time.monotonic()
        parts[name](options.scale)
        if timed:
            print(f"({name}: {time.monotonic() - started:.0f} s)", flush=True)
