"""The audits of effects/ on a new cluster, so that their removals do not depend on what random schedules draw."""

from tests.simulation.effects.backups import Backups
from tests.simulation.effects.catalog import SETTINGS, check_effects
from tests.simulation.effects.contents import Contents
from tests.simulation.effects.limits import Limits
from tests.simulation.effects.rights import Rights
from tests.simulation.story import Story
from tests.simulation.world.cluster import Shape


def _audited(kind, turn=0):
    story = Story(Shape(replicas=1), **SETTINGS)
    story.clients.stop()
    check_effects(kind(story, turn))
    return story


def audit_of_contents():
    return _audited(Contents)


def audit_of_limits():
    return _audited(Limits, turn=1)


def audit_of_backups():
    return _audited(Backups)


def audit_of_rights():
    return _audited(Rights)
