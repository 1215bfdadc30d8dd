"""Measure docs/performance.md, apart from its section on overload, and write the tables into it.

    python -m tests.bench                 everything; `ycsb` alone takes up to an hour on two fast cores
    python -m tests.bench ycsb queues     the sections whose names start like this
    python -m tests.bench --scale 0.01 --rounds 1 --output /tmp/trial.md

Use a quiet machine with 15 GB of free disk. It needs the extras `test` and `bench`, and the Debian packages postgresql,
redis-server, etcd-server and libleveldb-dev. `sharded` needs the programs of conda-forge's `mongodb` on PATH, and
`failover` needs root. Each section is saved as soon as it is measured. One that fails keeps its old text, and the
command then exits with 1.
"""

import argparse
import multiprocessing
import os
import platform
import re
import sys
import textwrap
import time
import traceback
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from importlib import import_module
from pathlib import Path

import pytest

from shardkv import __version__
from shardkv.base.kernels import why_uncompiled
from tests.bench.figures import PAGE, Effort

SECTION = re.compile(r"(?s)(?P<start><!-- measured: (?P<name>\S+) -->\n).*?(?=<!-- end -->)")


def processor() -> str:
    described = Path("/proc/cpuinfo").read_text("utf-8") if sys.platform == "linux" else ""
    found = re.search(r"(?m)^model name\s*: (.+)", described)
    return found[1] if found else platform.machine()


def machine_facts() -> str:
    facts = [__version__, f"Python {platform.python_version()}", f"{os.cpu_count()} cores of {processor()}"]
    if why_uncompiled():
        facts.append("without the compiled modules")
    return ", ".join(facts)


def label(name: str, effort: Effort) -> str:
    """Return the command that repeats a section, and what its figures depend on."""
    options = "" if effort == Effort() else f" --scale {effort.scale:g} --rounds {effort.rounds}"
    return f"`python -m tests.bench {name}{options}` ({machine_facts()})"


def paragraphs(blocks: Iterable[str]) -> list[str]:
    return [
        block if block.startswith("|") else textwrap.fill(" ".join(block.split()), 120, break_on_hyphens=False)
        for block in blocks
    ]


def section_text(name: str, effort: Effort) -> str:
    module, _, function = name.rpartition(".")
    try:
        blocks = [*getattr(import_module(f"tests.bench.{module}"), function)(effort)]
    except (pytest.skip.Exception, SystemExit) as error:  # a server is missing, or has not started
        raise RuntimeError(str(error)) from None
    return "\n\n".join([label(name, effort), *paragraphs(blocks)])


def measure(name: str, effort: Effort) -> str:
    """Run a section in a new process, so that it inherits no threads or garbage from the one before."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
        return process.submit(section_text, name, effort).result()


def with_section(page: str, name: str, text: str) -> str:
    return SECTION.sub(lambda old: f"{old['start']}\n{text}\n\n" if old["name"] == name else old[0], page)


def main(arguments: list[str] | None = None) -> int:
    names = [section["name"] for section in SECTION.finditer(PAGE.read_text("utf-8"))]
    parser = argparse.ArgumentParser(
        "python -m tests.bench", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("sections", nargs="*", default=names, metavar="SECTION", help=", ".join(names))
    parser.add_argument("--scale", type=float, default=Effort.scale, help="multiplies the data and the turns")
    parser.add_argument("--rounds", type=int, default=Effort.rounds, help="turns of each store; default: 3")
    parser.add_argument(
        "--output", type=Path, default=PAGE, help="a copy of the page, created if missing; charts go beside it"
    )
    options = parser.parse_args(arguments)
    output = options.output.resolve()
    effort = Effort(options.scale, options.rounds)
    if unknown := [start for start in options.sections if not any(name.startswith(start) for name in names)]:
        parser.error(f"No section starts with {unknown[0]}. Choose from {', '.join(names)}.")
    if effort.scale <= 0 or effort.rounds <= 0:
        parser.error("--scale and --rounds must be above 0.")
    if output == PAGE and (effort.scale < Effort.scale or effort.rounds < Effort.rounds):
        parser.error("A shortened run does not belong in the manual. Pass --output FILE.")
    if not output.exists():
        output.write_bytes(PAGE.read_bytes())
    chosen = [name for name in names if name.startswith(tuple(options.sections))]
    if absent := set(chosen) - {section["name"] for section in SECTION.finditer(output.read_text("utf-8"))}:
        parser.error(f"{output} has no section {min(absent)}. Pass a new file.")

    failed = []
    for number, name in enumerate(chosen, 1):
        print(f"{number} of {len(chosen)}: {name}, at a load of {os.getloadavg()[0]:.1f}", flush=True)
        started = time.monotonic()
        try:
            text = measure(name, effort)
        except Exception:  # noqa: BLE001 - the other sections are still worth their hour
            traceback.print_exc()
            failed.append(name)
        else:
            output.write_text(with_section(output.read_text("utf-8"), name, text), "utf-8")
            print(f"\n{text}\n\nThat took {time.monotonic() - started:.0f} s.\n", flush=True)
    if failed:
        print(f"These sections failed, and keep their old text: {' '.join(failed)}", file=sys.stderr)
    elif output == PAGE:
        print("Now check the figures that README.md and docs/capacity.md derive from the page.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
