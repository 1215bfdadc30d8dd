"""The rights of watches, over TLS. test_every_right.py has each kind of user."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv import AuthError, Client
from tests.worlds.waiting import until


def test_revoking_the_right_ends_a_waiting_watch(world):
    login = world.new_user("read", prefix="watched:")
    with Client(world.addresses, timeout=60, **login) as db, world.admin() as admin, ThreadPoolExecutor(1) as pool:
        with pytest.raises(AuthError, match="only keys that start with"):
            db.watch(prefix="watch")
        with db.watch("watched:key", keep=10) as watch, world.client(timeout=60) as owner:
            owner.put("watched:key", large := bytes(300_000))
            assert next(watch).value == large
            waiting = pool.submit(next, watch)
            until(lambda: any(node["watches"] for node in owner.status()["nodes"].values()))
            admin.revoke(login["user"], "read", prefix="watched:")
            owner.delete("watched:key")
            with pytest.raises(AuthError, match="may not read"):
                waiting.result()
