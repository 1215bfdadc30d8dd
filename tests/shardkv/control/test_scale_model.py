"""The model of a large cluster, at a small size: the real controller meets the targets that do not depend on time."""

import pytest

from tests.bench.scale_model import run


@pytest.mark.long
def test_the_controller_settles_growth_and_new_nodes():
    _, grown, filled = run(nodes=30, shards=1500)
    assert grown.moves and grown.fullest <= 1.2 and grown.busiest <= 1.25
    assert filled.fullest <= 1.2 and 0 < filled.moved_bytes <= 1.5 * filled.least_bytes
    assert max(filled.peers) <= 8
