"""A small project for the tests of the search."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
VARIABLES = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}


class Project:
    def __init__(self, root):
        self.root = root
        (root / ".venv").symlink_to(sys.prefix)
        self.write("pytest.ini", "[pytest]\ntestpaths = tests\nmarkers =\n  long\n  search\n")
        self.write("tests/__init__.py", "")
        # At idle priority, other tests would starve these.
        self.write("tests/worlds/cpu.py", "import os\ndef become_idle(): os.nice(1)\n")
        self.run("git", "init")

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def run(self, *command, code=0, **variables):
        env = VARIABLES | {"TMPDIR": str(self.root / ".git")} | variables  # a run that fails leaves its logs
        done = subprocess.run(command, cwd=self.root, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr
