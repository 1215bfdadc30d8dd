"""The check of the releases after `host restart`, on a given status."""

from types import SimpleNamespace

import pytest

from shardkv import __version__
from shardkv.errors import LaunchError
from shardkv.host.maintenance import _check_releases

HOST = SimpleNamespace(places=[SimpleNamespace(name="node-1")], router_services={"router": "router-1"}, member=False)


def check(*processes):
    node = SimpleNamespace(name="node-1", version=__version__)
    status = SimpleNamespace(nodes=[node], processes=processes)
    _check_releases(SimpleNamespace(status=lambda: status), HOST, 0)


def test_a_process_that_the_status_lacks_does_not_count_as_upgraded():
    check(SimpleNamespace(name="router-1", version=__version__))
    with pytest.raises(LaunchError, match=r": router-1 \(unknown\)"):
        check()
