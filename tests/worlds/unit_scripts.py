"""Runs the shell script of a systemd unit, with a stand-in for `shardkv`."""

import re
import subprocess

STAND_IN = """#!/bin/sh
(IFS='|'; echo "$*") >>log
[ "$2" != "$FAILS" ]
"""


def run_unit(unit, directory, **variables):
    """Return the exit code, and the arguments of each call of `shardkv`."""
    text = unit.read_text().replace("\\\n", " ")
    script = re.search(r"ExecStart=/bin/sh -c '(.*)'\n", text)[1].replace("$$", "$")
    defaults = dict(each.split("=") for line in re.findall(r"(?m)^Environment=(.*)", text) for each in line.split())
    (directory / "shardkv").write_text(STAND_IN)
    (directory / "shardkv").chmod(0o700)
    variables = defaults | {"SHARDKV_ROUTER": "unused", "LOCATION": "my backups"} | variables
    code = subprocess.run(["/bin/sh", "-c", script.replace("/opt/shardkv/bin", ".")], cwd=directory, env=variables)
    calls = [line.split("|") for line in (directory / "log").read_text().splitlines()]
    return code.returncode, calls
