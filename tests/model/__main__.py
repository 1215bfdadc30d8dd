"""Run the model-based test against a cluster for a given time, and print its counts."""

import argparse
import logging
import shutil
import tempfile
from pathlib import Path

from tests.model.faults import FAULTS
from tests.model.replicas import REPLICA_FAULTS, replicated_setup
from tests.model.run import Setup, model_run
from tests.model.two_controllers import CONTROLLER_FAULTS, two_controllers_setup

parser = argparse.ArgumentParser(prog="python -m tests.model", description=__doc__)
parser.add_argument("--seconds", type=float, default=60)
parser.add_argument("--seed", type=int, default=1)
parser.add_argument(
    "--faults", nargs="+", choices=[*FAULTS, *REPLICA_FAULTS, *(fault.name for fault in CONTROLLER_FAULTS)]
)
kinds = parser.add_mutually_exclusive_group()
kinds.add_argument("--replicas", action="store_true", help="five nodes, three replicas, and their faults too")
kinds.add_argument("--leases", action="store_true", help="the same, with read leases")
kinds.add_argument("--two-controllers", action="store_true", help="etcd, and two metadata processes that both lead")
arguments = parser.parse_args()
logging.disable(logging.WARNING)  # clients report each broken connection
directory = Path(tempfile.mkdtemp(prefix="shardkv-model-"))
print(f"Data and logs are in {directory}, and stay there if the test fails.", flush=True)
make_setup = replicated_setup if arguments.replicas else two_controllers_setup if arguments.two_controllers else Setup
setup = replicated_setup(arguments.seed, leases=True) if arguments.leases else make_setup(arguments.seed)
setup.faults = [fault for fault in setup.faults if not arguments.faults or fault.name in arguments.faults]
with model_run(directory, setup) as run:
    run.for_seconds(arguments.seconds)
shutil.rmtree(directory)
