"""A wait that is almost over when it begins must still end."""

import math
import threading
from types import SimpleNamespace

from shardkv.client.blocking.dialer import _Search


def test_a_search_for_a_router_never_waits_forever():
    def wait_briefly():
        for number in range(3000):
            _Search(SimpleNamespace(addresses=[]), math.inf)._wait(1e-7 * (number % 100))

    thread = threading.Thread(target=wait_briefly, daemon=True)
    thread.start()
    thread.join(30)
    assert not thread.is_alive()
