"""A program that checks all its results, and ends at the first call that fails.

    python program.py NAME [ADDRESS]

It makes transfers, watches its own writes, holds a lock, and opens new clients. It creates NAME.started, and runs until
NAME.stop exists. Its keys start with NAME.
"""

import itertools
import random
import sys
import time
from pathlib import Path

from shardkv import Client

TIMEOUT_S = 60
"""Some thirty processes share the cores of the machine that runs the tests."""


def transfer(tx, source, target):
    tx.add(source, -7)
    tx.add(target, 7)


def main(name, address=None):
    balances = {f"{name}:account:{number}": 0 for number in range(8)}
    rng, longest_s = random.Random(0), 0
    db = Client(address, timeout=TIMEOUT_S, decode_responses=True)
    db.put_many(dict.fromkeys(balances, "0"))
    with db, db.lock(f"{name}:lock", ttl=120, auto_extend=True), db.watch(prefix=f"{name}:log:") as watch:
        for turn in itertools.takewhile(lambda _: not Path(f"{name}.stop").exists(), itertools.count()):
            started = time.monotonic()
            source, target = rng.sample([*balances], 2)
            db.transact(transfer, source, target, timeout=TIMEOUT_S)
            balances[source] -= 7
            balances[target] += 7
            db.put(f"{name}:log:{turn}", str(turn))
            event = next(watch)
            assert (event.key, event.value) == (f"{name}:log:{turn}", str(turn))
            with Client(address, timeout=TIMEOUT_S, decode_responses=True) as new:
                assert {key: int(value) for key, value in new.scan(prefix=f"{name}:account:")} == balances
            longest_s = max(longest_s, time.monotonic() - started)
            Path(f"{name}.started").touch()
            time.sleep(0.3)
        assert db.count(prefix=f"{name}:log:") == turn + 1
    print(f"{name} has passed {turn + 1} turns; the longest took {longest_s:.1f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
