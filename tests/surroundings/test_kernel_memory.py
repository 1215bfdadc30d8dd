"""A process and its sockets stay within its memory, as a kernel with control groups of version 2 counts it."""

import json
import re

import pytest

from tests.surroundings.slow_readers import LIMIT_MIB, READERS
from tests.worlds.guest import run_in_guest


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_node_and_a_router_serve_many_slow_readers(tmp_path):
    output = run_in_guest("tests.surroundings.slow_readers", tmp_path)
    found = re.findall(r"RESULT (\w+) (.*)", output)
    assert len(found) == 2, output
    print(found)
    for result in (json.loads(text) for _, text in found):
        assert (result["served"], result["kills"]) == (READERS, 0)
        assert 0 < result["sockets_mib"] < LIMIT_MIB / 4 and result["total_mib"] < LIMIT_MIB
