"""A forked process is what a new interpreter would be."""

import json
import os
import subprocess
import sys

import psutil
import pytest

COMMAND = [sys.executable, "-P", "-m", __name__, "two words"]


def started(directory, **variables):
    """Run this file, and return what it says of itself."""
    options = {"cwd": directory, "env": os.environ | variables, "start_new_session": True}
    done = subprocess.run(COMMAND, input=b"typed", capture_output=True, timeout=60, **options)
    assert (done.returncode, done.stderr) == (7, b"unflushed")
    return json.loads(done.stdout)


def test_a_fork_differs_from_a_new_interpreter_only_in_its_imports(tmp_path):
    forked, new = started(tmp_path, WORD="x"), started(tmp_path, WORD="x", PYTHON_UNKNOWN="1")
    assert not new.pop("preloaded")
    if not forked.pop("preloaded"):
        pytest.skip("this kernel does not let a process change its command line")
    assert forked == new


if __name__ == "__main__":
    me = psutil.Process()
    facts = {"command": me.cmdline(), "arguments": sys.argv, "parent": me.ppid(), "directory": me.cwd()}
    facts |= {"leads": os.getsid(0) == me.pid, "word": os.environ["WORD"], "input": input()}
    print(json.dumps(facts | {"preloaded": "shardkv_node.process" in sys.modules}))
    sys.stderr.write("unflushed")
    sys.exit(7)
