"""Resize a cluster of `cluster up`: an example of `shardkv.Admin`. `shardkv cluster resize` does the same.

    python configs/ops/grow_cluster.py --nodes 4
    python configs/ops/grow_cluster.py --nodes 4 --router 127.0.0.1:7400 --rate 50 --dry-run

You can interrupt the script and run it again. It exits with 0 once that many nodes serve and no other has data, with 2
if the cluster cannot have that size, and with 3 after any other failure.
"""

import argparse
import sys

from shardkv import Admin, InvalidArgument, ShardKVError

parser = argparse.ArgumentParser(description="Resize a cluster.")
parser.add_argument("--nodes", type=int, required=True, help="number of nodes")
parser.add_argument("--router", help="router address, HOST:PORT; default: see `shardkv --help`")
parser.add_argument("--rate", type=int, default=0, help="maximum transfer rate per shard in MB/s; 0: no limit")
parser.add_argument("--dry-run", action="store_true", help="only show the plan")
options = parser.parse_args()

try:
    with Admin(options.router) as admin:
        if options.dry_run:
            plan = admin.resize(options.nodes, dry_run=True)
            print(f"Would add {', '.join(plan.added) or 'no node'}, and remove {', '.join(plan.removed) or 'none'}.")
            for move in plan.moves:
                print(f"  shard {move.shard} from {move.source} to {move.target}, {move.bytes:,} bytes")
        else:
            result = admin.resize(options.nodes, rate_bytes_s=options.rate * 1_000_000)
            print(f"The cluster has these nodes: {', '.join(result.nodes)}.")
except ShardKVError as error:
    print(error, file=sys.stderr)
    sys.exit(2 if isinstance(error, InvalidArgument) else 3)
