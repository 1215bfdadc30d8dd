"""The records and operations of YCSB's core workloads (Cooper and others, 2010).

A record is one value of 1,000 random printable bytes, so an update writes all its fields.
"""

import hashlib
from bisect import bisect
from functools import cache
from itertools import accumulate

VALUE_BYTES = 1000
SKEW = 0.99
"""The record with rank n is chosen with a weight of 1 / n ** SKEW."""
RANKS = 10**10
"""As in YCSB, ranks are drawn from this many and then hashed to records. So most calls go to rarely used records."""
TABULATED_RANKS = 10_000
SCAN_ROWS_MAX = 100
PAGE_ROWS = 20
ACCOUNTS = 2000
WORKLOADS = {
    "A": {"read": 50, "update": 50},
    "B": {"read": 95, "update": 5},
    "C": {"read": 100},
    "F": {"read": 50, "read_and_update": 50},
    "D": {"read_recent": 95, "insert": 5},
    "E": {"scan": 95, "insert": 5},
    **{name: {name: 100} for name in ("update", "page", "open_accounts", "audit", "transfer")},
}
"""The percentage of each operation. Only those with a letter are YCSB's."""

_PRINTABLE = bytes(0x20 + byte % 95 for byte in range(256))


def scrambled(number):
    return int.from_bytes(hashlib.blake2b(b"%d" % number, digest_size=8).digest())


def key_of(record):
    return b"user%016x" % scrambled(record)


def account_key(number):
    return b"account%d" % number


def split_keys(shards):
    """Return the keys that divide all keys into equal ranges."""
    return [b"user%016x" % ((number << 64) // shards) for number in range(1, shards)]


def random_value(chance):
    return chance.randbytes(VALUE_BYTES).translate(_PRINTABLE)


@cache
def _first_weights():
    return list(accumulate(rank**-SKEW for rank in range(1, TABULATED_RANKS + 1)))


def zipfian_rank(chance, ranks):
    """Draw a rank from 0 to below `ranks`. Beyond the table, the sum of the weights is as good as their integral."""
    weights, power = _first_weights(), 1 - SKEW
    if ranks <= TABULATED_RANKS:
        return bisect(weights, chance.random() * weights[ranks - 1])
    tail = (ranks**power - TABULATED_RANKS**power) / power
    drawn = chance.random() * (weights[-1] + tail)
    if drawn < weights[-1]:
        return bisect(weights, drawn)
    return min(ranks - 1, int(((drawn - weights[-1]) * power + TABULATED_RANKS**power) ** (1 / power)))


def operations(workload, count, records, new_records, chance):
    """Return `count` operations, as the name of a store's method and its arguments.

    `records`: how many were loaded. `new_records`: the numbers of those that this caller has inserted, which it
    extends; the first one is not a record yet, and the next ones follow it.
    """
    mix, planned = WORKLOADS[workload], []
    for kind in chance.choices(list(mix), list(mix.values()), k=count):
        key = key_of(scrambled(zipfian_rank(chance, RANKS)) % records)
        if kind == "insert":
            new_records.append(new_records[-1] + 1)
            planned.append(("insert", key_of(new_records[-1]), random_value(chance)))
        elif kind == "read_recent":
            age, inserted = zipfian_rank(chance, records), len(new_records) - 1
            planned.append(("read", key_of(new_records[-1 - age] if age < inserted else records - 1 - age + inserted)))
        elif kind == "scan":
            planned.append(("scan", key, chance.randint(1, SCAN_ROWS_MAX)))
        elif kind == "page":
            planned.append(("scan", key, PAGE_ROWS))
        elif kind == "open_accounts":
            planned.append(("load", dict.fromkeys(map(account_key, range(ACCOUNTS)), b"1000")))
        elif kind in ("audit", "transfer"):
            planned.append((kind, *map(account_key, chance.sample(range(ACCOUNTS), 3 if kind == "audit" else 2))))
        else:
            planned.append(("read", key) if kind == "read" else (kind, key, random_value(chance)))
    return planned
