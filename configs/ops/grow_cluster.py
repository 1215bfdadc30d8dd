"""Resize a running cluster and balance its data: an example of `shardkv.Admin`.

    python configs/ops/grow_cluster.py --nodes 4
    python configs/ops/grow_cluster.py --nodes 4 --router 10.0.0.5:7400 --rate 50 --dry-run

The script adds nodes, or removes the newest ones, until the cluster has the number you pass. You can interrupt it and
run it again: jobs continue in the background.

Exits with 0 if the cluster has the requested size, with 2 if that is too small for its replicas,
and with 3 if a job failed.
"""

import argparse
import sys

from shardkv import Admin
from shardkv.admin import Job

MB = 1_000_000


def main() -> int:
    options = parsed()
    with Admin(options.router) as admin:
        active = [node.name for node in admin.nodes() if node.wish == "active"]
        missing = options.nodes - len(active)
        print(f"The cluster has {len(active)} nodes: {', '.join(active)}.")
        replicas = max((keyspace.replicas for keyspace in admin.keyspaces()), default=1)
        if options.nodes < replicas:
            print(f"--nodes must be at least {replicas}, the number of replicas.", file=sys.stderr)
            return 2
        if options.dry_run:
            preview(admin, max(missing, 0), active[options.nodes :], options.rate * MB)
            return 0
        done = True
        for job in running(admin):
            done = followed(admin, job) and done
        for _ in range(missing):
            added = admin.add_node(rate_bytes_s=options.rate * MB)
            print(f"Added {added.node}; waiting for it to join.")
            admin.wait_joined(added.node, timeout=600)
            done = followed(admin, admin.job(added.job)) and done
        for name in active[options.nodes :]:
            done = followed(admin, admin.remove_node(name, rate_bytes_s=options.rate * MB)) and done
        if admin.rebalance(dry_run=True).moves:
            done = followed(admin, admin.rebalance(rate_bytes_s=options.rate * MB)) and done
        for node in admin.nodes():
            if node.wish == "active":
                print(
                    f"{node.name}: {node.replicas or node.shards} shards, {(node.bytes or 0) / MB:.1f} MB, {node.state}"
                )
    return 0 if done else 3


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Resize a cluster and balance its data.")
    parser.add_argument("--nodes", type=int, required=True, help="number of nodes")
    parser.add_argument("--router", help="router address, HOST:PORT; default: see `shardkv --help`")
    parser.add_argument("--rate", type=int, default=0, help="maximum transfer rate per shard in MB/s; 0: no limit")
    parser.add_argument("--dry-run", action="store_true", help="only show the plan")
    options = parser.parse_args()
    if options.nodes < 1:
        parser.error("--nodes must be at least 1")
    return options


def running(admin: Admin) -> list[Job]:
    """Jobs that are still running, from an earlier run of this script or from elsewhere."""
    return [job for job in admin.jobs() if not job.ended]


def followed(admin: Admin, job: Job) -> bool:
    """Print the progress of a job until it ends. Return whether it succeeded."""
    for seen in admin.watch_job(job.id):
        job = seen
        percent = 100 * job.bytes_done // job.bytes_total if job.bytes_total else 0
        left = f", {job.eta_s:.0f} s left" if job.eta_s and not job.ended else ""
        print(f"job {job.id} ({job.kind}) {job.state}: {percent} %{left} {job.problem}".rstrip())
    return job.state == "done"


def preview(admin: Admin, add: int, remove: list[str], rate_bytes_s: int) -> None:
    """Print every step of the real run."""
    for job in running(admin):
        print(f"Would wait for job {job.id} ({job.kind}), which may change the moves below.")
    if add:
        print(f"Would add {add} node{'s' * (add > 1)}.")
    if remove:
        print(f"Would remove {', '.join(remove)}.")
    plan = admin.plan_resize(add=add, remove=remove, rate_bytes_s=rate_bytes_s)
    print(f"{len(plan.moves)} shards, {plan.bytes / MB:.1f} MB, about {plan.eta_s:.0f} s:")
    for move in plan.moves:
        print(f"  shard {move.shard} from {move.source} to {move.target}, {move.bytes / MB:.1f} MB")


if __name__ == "__main__":
    sys.exit(main())
