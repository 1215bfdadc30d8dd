"""Run the model-based test against a cluster for a given time, and print its counts."""

import argparse
import logging
import shutil
import tempfile
from pathlib import Path

from tests.model.faults import FAULTS
from tests.model.run import Setup, model_run

parser = argparse.ArgumentParser(prog="python -m tests.model", description=__doc__)
parser.add_argument("--seconds", type=float, default=60)
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
arguments = parser.parse_args()
logging.disable(logging.WARNING)  # clients report each broken connection
directory = Path(tempfile.mkdtemp(prefix="shardkv-model-"))
print(f"Data and logs are in {directory}, and stay there if the test fails.", flush=True)
with model_run(directory, Setup(arguments.seed, faults=[FAULTS[name] for name in arguments.faults])) as run:
    run.for_seconds(arguments.seconds)
shutil.rmtree(directory)
