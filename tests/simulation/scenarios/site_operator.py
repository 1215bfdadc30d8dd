"""The random story of tests/simulation/three_sites. The search gives it a share of its own."""

from tests.simulation.three_sites.recovery import recover
from tests.simulation.three_sites.story import ThreeSites
from tests.simulation.world import scheduler

STEPS = 14


def operator_runs_three_sites():
    story = ThreeSites()
    story.run(STEPS)
    if not scheduler.findings:
        recover(story)
    return story
