"""`LiveBytes` against a list of its rows."""

import random

import pytest

from shardkv_node.sizes.live_bytes import LiveBytes


@pytest.mark.parametrize("ttl_ms_max", [50, 100_000, 10**10])
def test_a_row_counts_until_it_is_removed_or_about_to_expire(ttl_ms_max):
    rng, live, rows, now_ms = random.Random(1), LiveBytes(), [], 1_700_000_000_000
    for _ in range(1500):
        now_ms += rng.randrange(2 + ttl_ms_max // 100)
        rows = [row for row in rows if not 0 < row[1] <= now_ms]
        if rows and rng.random() < 0.4:
            live.remove(*rows.pop(rng.randrange(len(rows))), now_ms)
        else:
            rows.append((rng.randrange(1, 1000), rng.choice([0, *[now_ms + rng.randrange(1, ttl_ms_max)] * 9])))
            live.add(*rows[-1], now_ms)
        live.expire(now_ms)
        certain = sum(size for size, expiry_ms in rows if not 0 < expiry_ms <= now_ms + max(1, ttl_ms_max // 256))
        assert certain <= live.total <= sum(size for size, _ in rows)
