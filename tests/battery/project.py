"""A small project with the real battery, for its tests and those of the search."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.battery.inputs import DURATIONS

ROOT = Path(__file__).parents[2]
VARIABLES = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}


class Project:
    def __init__(self, root):
        self.root = root
        shutil.copytree(ROOT / "tests/battery", root / "tests/battery", ignore=shutil.ignore_patterns("test_*"))
        for name in ".gitignore", "tests/run.sh":
            shutil.copy(ROOT / name, root / name)
        (root / ".venv").symlink_to(sys.prefix)
        self.write("run_cluster.sh", "#!/bin/sh\n")
        self.write("tests/servers.sh", '#!/bin/sh\necho "servers $1"\n')
        self.write("pytest.ini", "[pytest]\ntestpaths = tests\nmarkers =\n  long\n  search\n")
        self.write("tests/__init__.py", "")
        self.write(DURATIONS, "{}")
        # At idle priority, the other tests of a real battery would starve these.
        with (root / "tests/battery/cpu.py").open("a") as file:
            file.write("def become_idle(): os.nice(1)\n")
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

    def battery(self, *arguments, **options):
        return self.run(sys.executable, "-m", "tests.battery", *arguments, **options)

    def results(self):
        return json.loads(self.battery("--json"))["files"]
