"""The workloads that seeds draw. Add each new one here."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.simulation.workloads.archive import Archive
from tests.simulation.workloads.bulk_loads import BulkLoader
from tests.simulation.workloads.commands import Commands
from tests.simulation.workloads.damage import DamagedShard
from tests.simulation.workloads.deep_ledger import with_small_tables
from tests.simulation.workloads.latecomer import Latecomer
from tests.simulation.workloads.lifetimes import Lifetimes
from tests.simulation.workloads.lock_ledger import LockLedger
from tests.simulation.workloads.log_ledger import LogLedger
from tests.simulation.workloads.queue_ledger import QueueLedger
from tests.simulation.workloads.quotas import Quota
from tests.simulation.workloads.races import Racers
from tests.simulation.workloads.redis_commands import RedisCommands
from tests.simulation.workloads.repeater import Repeater
from tests.simulation.workloads.shop import Shop
from tests.simulation.workloads.table_ledger import TableLedger
from tests.simulation.workloads.topic_ledger import TopicLedger
from tests.simulation.workloads.users import NarrowUser
from tests.simulation.world.scheduler import rng


@dataclass(frozen=True)
class Workload:
    start: Callable
    """Gets the story, which has a `load`, and the plan."""
    cards: int = 0
    """How often it is in the deck of the kinds `calm`, `busy` and `outage`."""
    churn_cards: int = 0
    """The same for `churn`. Its checks must hold when the clocks of the nodes differ."""
    storm_cards: int = 0
    """The same for `storm`. Its checks must hold when data or metadata is lost, put back or restored."""
    reshape: Callable = lambda shape: shape
    """Returns a shape of the cluster that suits it."""


def _ledger(story, plan):
    story.load.keep_ledger(b"e", rng.choice(["async", "blocking"]))


def _redis(story, plan):
    story.load.keep_ledger(b"q", "redis")


def _retries(story, plan):
    story.load.add(Repeater(story))
    story.load.add(Latecomer(story))


def _archive(story, plan):
    drawn = {"is_encrypted": "encryption" in plan.features, "has_failing_uploads": "failing_uploads" in plan.features}
    story.load.add_solo(Archive(story, has_ttls=plan.has_ttls, **drawn))


def _deep(story, plan):
    story.clients.scan_rarity = 50
    story.load.keep_ledger(b"v", "deep")


def _damage(story, plan):
    story.load.add(DamagedShard(story, rng.choice([1, plan.size[1]])))


def _solo(kind):
    return lambda story, plan: story.load.add_solo(kind(story))


def _part_of_the_story(story, plan):
    """schedule.py starts it, since it decides how the story is created."""


WORKLOADS = {
    "ledger": Workload(_ledger, 1, churn_cards=3, storm_cards=1),
    "deep": Workload(_deep, 1, churn_cards=1, storm_cards=1, reshape=with_small_tables),
    "bank": Workload(_part_of_the_story, 1, churn_cards=2, storm_cards=1),
    "crowds": Workload(lambda story, plan: story.load.gather_crowds(plan.crowds), 2, churn_cards=1, storm_cards=1),
    "watchers": Workload(lambda story, plan: story.check_watchers().start(), 1, churn_cards=2, storm_cards=2),
    "retries": Workload(_retries, churn_cards=2, storm_cards=1),
    "races": Workload(lambda story, plan: story.load.add(Racers(story)), churn_cards=1, storm_cards=1),
    "shop": Workload(lambda story, plan: story.load.add(Shop(story)), 1, churn_cards=1, storm_cards=1),
    "redis": Workload(_redis, 1, storm_cards=1),
    "tables": Workload(lambda story, plan: story.load.use_a_table(), 1, storm_cards=1),
    "queues": Workload(lambda story, plan: story.load.use_a_queue(), 1, storm_cards=1),
    "topics": Workload(lambda story, plan: story.load.use_topics(), 1, storm_cards=1),
    "balance": Workload(_part_of_the_story, 1, storm_cards=2),
    "safekeeping": Workload(_part_of_the_story, storm_cards=3),
    "redis_commands": Workload(_solo(RedisCommands), 2),
    "table_ledger": Workload(_solo(TableLedger), 2),
    "queue_ledger": Workload(_solo(QueueLedger), 2),
    "lock_ledger": Workload(_solo(LockLedger), 1),
    "log_ledger": Workload(_solo(LogLedger), 1),
    "topic_ledger": Workload(_solo(TopicLedger), 1),
    "quota": Workload(_solo(Quota), 2),
    "damage": Workload(_damage, 1),
    "users": Workload(_solo(NarrowUser), 2),
    "lifetimes": Workload(_solo(Lifetimes), 1),
    "commands": Workload(_solo(Commands)),  # only in the kind `steered`
    "archive": Workload(_archive, 3, storm_cards=1),
    "bulk_loads": Workload(_solo(BulkLoader), 1),
}
