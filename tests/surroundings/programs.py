"""Small programs in a process of their own, for tests that change what a process cannot change back."""

import os
import subprocess
import sys


def run_python(source, *arguments, python=sys.executable, **environment):
    """Run a program that must succeed, and return its output."""
    done = subprocess.run(
        [python, "-P", "-c", source, *map(str, arguments)],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=90,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()
