"""Changes to the programs that `make.py` starts: Python runs this file in each of them before anything else.

Dedupe records are kept for 100 years instead of 25 hours, so that a write is still recognised when the test repeats it.
The host has a neutral name. `GOLDEN_STOPS=NODE=STEP,NODE=STEP` stops each node at a step (runtime/failpoints.py).
"""

import os
import socket
import sys

socket.gethostname = lambda: "golden-host"

if "shardkv_node" in sys.orig_argv:
    from shardkv_node.engine.writes import dedupe

    dedupe.RETENTION_MS = 100 * 365 * 24 * 3600 * 1000
    stops = dict(stop.split("=") for stop in os.environ.get("GOLDEN_STOPS", "").split(",") if stop)
    name = sys.orig_argv[sys.orig_argv.index("--name") + 1] if "--name" in sys.orig_argv else ""
    if name in stops:
        os.environ["SHARDKV_STOP_AT"] = stops[name]
