"""A cluster on etcd whose two metadata processes both lead. Leading only saves work, so no harm may come of that.

This module is also their program: `shardkv`, without the election and without the comparison that it adds to each
transaction.
"""

import contextlib
import math
import signal
from functools import partial

from shardkv import Admin
from shardkv.cli.main import main
from shardkv.servers.metadata.control_loop import LeaderElection, Term
from shardkv.wire.messages import MetaCompare
from tests.model.faults import FAULTS, Fault, change_any
from tests.model.run import TIMEOUT_S, Setup
from tests.worlds.etcd_cluster import etcd_cluster
from tests.worlds.leftovers import check_whole, left_over, topology_of
from tests.worlds.waiting import until

LEADS = "This process leads without an election."
PAUSE_S = 2.5
"""Longer than the lease of a leader, and than a node waits for a transaction."""


async def _lead_at_once(election, lead):
    print(LEADS, flush=True)
    election.term = Term(0, MetaCompare("nobody/leads", 0), math.inf)
    await lead(election.term)


@contextlib.contextmanager
def _cluster(directory, *, config):
    with etcd_cluster(directory, nodes=3, routers=2, config=config) as world:
        world.run_instead("shardkv", __name__)
        world.start()
        with Admin(world.addresses, timeout=TIMEOUT_S) as admin:
            admin.change_settings(auto_balance=False)
        yield world


def _restart(run, name):
    run.world.kill(name)
    run.world.restart(name)


def _pause(run, name):
    run.world.signal(name, signal.SIGSTOP)
    run.wait_for_callers(PAUSE_S)
    run.world.signal(name, signal.SIGCONT)


@contextlib.contextmanager
def _strike_during_changes(strike, kind, run):
    """`kind`: the attribute of the cluster that lists the possible victims."""
    with run.callers_kept_busy():
        yield
        jobs = [change_any(run, keyspace) for keyspace in run.keyspaces]
        strike(run, run.rng.choice(getattr(run.world, kind)))
        run.finish(jobs)


CONTROLLER_FAULTS = [
    Fault("restarted_controller", partial(_strike_during_changes, _restart, "metas")),
    Fault("paused_controller", partial(_strike_during_changes, _pause, "metas")),
    Fault("restarted_node_during_changes", partial(_strike_during_changes, _restart, "nodes")),
]


def both_have_led_and_nothing_is_left(run):
    for name in run.world.metas:
        assert LEADS in (run.world.directory / f"{name}.out").read_text(), f"{name} has never led"
    until(lambda: not left_over(run.world), timeout_s=30, what="nothing is left over")
    check_whole(topology_of(run.world))


def two_controllers_setup(seed, **options):
    return Setup(
        seed,
        cluster=_cluster,
        faults=[FAULTS["move"], FAULTS["split"], FAULTS["merge"], *CONTROLLER_FAULTS],
        final_checks=[both_have_led_and_nothing_is_left],
        **options,
    )


if __name__ == "__main__":
    LeaderElection.run = _lead_at_once
    main()
