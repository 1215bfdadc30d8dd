"""The audits of a seed. Add each new one here."""

from tests.simulation.effects.backups import Backups
from tests.simulation.effects.contents import Contents
from tests.simulation.effects.limits import Limits
from tests.simulation.effects.rights import Rights
from tests.simulation.effects.upkeep import JOB_S_MAX
from tests.simulation.workloads.rows import Mismatch
from tests.simulation.world import scheduler
from tests.simulation.world.scheduler import note

DECK = [Contents, Limits, Backups, Contents, Rights]
"""Seeds take them in turn."""
SETTINGS = {"auto_split": False, "auto_merge": False, "auto_balance": False, "auto_spread": False, "jobs_kept": 100}
"""Only the audit changes shards. A new primary, for example, does not know which keys were just read."""


def run_audit(story, number):
    """`number`: how many earlier seeds could have one. Requires a cluster that is ready."""
    rounds, place = divmod(number, len(DECK))
    kind = DECK[place]
    note(f"AUDIT {kind.__name__}")
    story.admin.change_settings(**SETTINGS, gather_primaries=False)
    if not scheduler.run(JOB_S_MAX, lambda: all(job.ended_ms for job in story.cluster.topology.jobs.values())):
        return
    check_effects(kind(story, turn=rounds * DECK.count(kind) + DECK[:place].count(kind)))


def check_effects(audit):
    try:
        audit.run()
    except Mismatch as error:
        scheduler.found(f"A wrong effect in {type(audit).__name__}: {error}")
    scheduler.report_lost_exceptions()
