"""Install a release's wheels outside the checkout, with no compiler on the PATH, and run the tutorial from them.

Fails unless all compiled modules are in use, and every command prints what docs/getting-started.md shows. It needs
only the standard library, and a package index for the dependencies.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from tests.worlds.documents import DOCS, console_steps, is_as_shown

COMMAND_TIMEOUT_S = 300


class Terminal:
    """A new folder with an active virtual environment. No other program is on the PATH."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        venv.create(folder / ".venv", with_pip=True, symlinks=True)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("SHARDKV_", "PYTHON"))}
        self._variables = inherited | {"PATH": str(folder / ".venv" / "bin")}

    def run(self, command: str) -> str:
        """Return the output of a shell command. Exit if it fails."""
        print(f"$ {command}", flush=True)
        done = subprocess.run(
            ["/bin/sh", "-c", command],
            cwd=self._folder,
            env=self._variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            sys.exit(f"{done.stdout}\nThe command exited with {done.returncode}.")
        return done.stdout.strip()


def check_compiled_modules(terminal: Terminal) -> None:
    """A build that cannot compile the modules only warns, and leaves them out."""
    version = terminal.run("shardkv --version")
    print(version)
    if "kernels: compiled" not in version:
        sys.exit("The wheel lacks the compiled modules. See the warnings of the build.")


def check_tutorial(terminal: Terminal, port: int) -> None:
    steps = list(console_steps((DOCS / "getting-started.md").read_text(encoding="utf-8")))
    terminal.run(f"shardkv cluster up --detach --port {port}")
    try:
        for command, shown in steps:
            printed = terminal.run(command).replace(f"127.0.0.1:{port}", "127.0.0.1:7400")
            printed = re.sub(r"(?m)^(Waiting|Checking) for .*\n?", "", printed)  # on a busy machine
            is_pip = command.startswith("pip ")  # its notices depend on the machine
            if not is_as_shown(shown, printed) and not is_pip:
                sys.exit(f"The tutorial shows:\n{shown}\n\nThe command printed:\n{printed}")
    finally:
        terminal.run("shardkv cluster down")
    print(f"All {len(steps)} commands of the tutorial work.")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.check_wheel", description=__doc__)
    parser.add_argument("wheels", type=Path, nargs="+", help="those of shardkv and lz4")
    parser.add_argument("--port", type=int, default=7400, help="the port of the tutorial's cluster; default: 7400")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(DOCS / "tutorial", folder, dirs_exist_ok=True)
        terminal = Terminal(Path(folder))
        terminal.run(f"pip install --only-binary :all: {shlex.join(str(each.resolve()) for each in options.wheels)}")
        check_compiled_modules(terminal)
        check_tutorial(terminal, options.port)


if __name__ == "__main__":
    main()
