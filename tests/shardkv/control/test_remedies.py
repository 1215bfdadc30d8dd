"""Advice is data as well as text."""

import msgspec
import pytest

from shardkv.control.status import describe_status
from shardkv.errors import InvalidArgument
from shardkv.topology.remedies import ACTIONS, Step, advice, advice_of
from tests.shardkv.control.replica_world import ReplicaWorld


@pytest.mark.parametrize("action", sorted(ACTIONS))
def test_a_step_that_destroys_an_only_copy_says_so(action):
    assert "only copy" not in str(Step(action, ["n1"]))
    assert "only copy" in advice(Step("wait", then=Step(action, ["n1"], destroys_only_copy=True))).text


def test_an_action_of_a_later_version_can_be_read():
    assert str(msgspec.convert({"action": "dance", "with": "n1"}, Step)) == "dance"


def test_the_status_a_job_and_a_refusal_carry_the_steps_of_their_text():
    world = ReplicaWorld("abc", replicas=1)
    world.fail("n1")
    forced = Step("remove_node", ["n1"], destroys_only_copy=True)
    with pytest.raises(InvalidArgument, match="remove-node n1 --force --accept-data-loss n1") as raised:
        world.ask("remove_node", name="n1", force=True)
    assert advice_of(raised.value).steps[-1] == forced
    world.ask("remove_node", name="n1")
    world.tick()
    status = describe_status(world.state())
    assert status.jobs[0].steps == status.remedies[-1].steps == [Step("start", ["n1"]), forced]
    assert status.advice == [each.text for each in status.remedies]
    world.down.clear()
    world.finish()
    assert not world.jobs[0].steps
