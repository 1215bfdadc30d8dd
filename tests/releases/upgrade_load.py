"""Writes, transfers and a watcher, which check their own results. A client of 0.3.0 runs this until stdin closes.

    PYTHON -I upgrade_load.py ADDRESS LOGIN_AS_JSON

It prints a line once all of them have made progress. Any error of a call is a failure.
"""

import json
import os
import random
import sys
import threading
import traceback
from collections import Counter

from shardkv import Client

ACCOUNTS = [f"account{number}" for number in range(8)]
OPENING_BALANCE = 100
PAUSE_S = 0.03
WARM_UP = 30
"""Calls of each kind before the load counts as running."""


def row(number):
    return b"row%06d" % number, b"%06d" % number * 100


def check_state(reader):
    """Check a consistent state, and return its number of rows."""
    assert sum(map(int, reader.get_many(ACCOUNTS).values())) == OPENING_BALANCE * len(ACCOUNTS)
    rows = list(reader.scan(prefix="row"))
    assert rows == [row(number) for number in range(len(rows))]
    return len(rows)


class UpgradeLoad:
    def __init__(self, address, login):
        self.clients = [Client(address, direct=direct, timeout=60, **login) for direct in (False, True)]
        self.acknowledged = Counter()
        self.stopping = threading.Event()
        self.warm = threading.Semaphore(0)

    def repeat(self, name, call):
        while not self.stopping.wait(PAUSE_S):
            number = self.acknowledged[name]
            call(self.clients[number % 2], name, number)
            self.acknowledged[name] += 1
            if number == WARM_UP:
                self.warm.release()

    def write(self, db, name, number):
        db.put(*row(number))
        assert db.incr(name) == number + 1

    def transfer(self, db, name, number):
        source, target = random.Random(f"{name}{number}").sample(ACCOUNTS, 2)

        def move(tx):
            assert int(tx.get(name) or 0) == number, "a transfer was lost or applied twice"
            balances = tx.get_many([source, target])
            tx.put_many({source: str(int(balances[source]) - 7), target: str(int(balances[target]) + 7)})
            tx.put(name, str(number + 1))

        db.transact(move)

    def watch(self, watch, events):
        for event in watch:
            if event.key == b"end":
                watch.catch_up()  # other shards may be behind
                while not watch.is_caught_up:
                    events += watch.poll()
                return
            events.append(event)

    def run(self):
        db = self.clients[0]
        db.put_many(dict.fromkeys(ACCOUNTS, str(OPENING_BALANCE)))
        watches = [(client.watch(), []) for client in self.clients]
        watchers = [start(self.watch, *each) for each in watches]
        calls = {"writes": self.write, "transfers-a": self.transfer, "transfers-b": self.transfer}
        callers = [start(self.repeat, *each) for each in calls.items()]
        for _ in callers:
            self.warm.acquire()
        print("running", flush=True)
        sys.stdin.read()
        self.stopping.set()
        for thread in callers:
            thread.join()
        db.put("end", "")
        for thread in watchers:
            thread.join()
        assert check_state(db) == self.acknowledged["writes"]
        assert {name: int(db.get(name)) for name in calls} == self.acknowledged
        for _, events in watches:
            self.check_events(events)

    def check_events(self, events):
        rows = sorted((event.key, event.value) for event in events if event.key.startswith(b"row"))
        assert rows == [row(number) for number in range(self.acknowledged["writes"])]
        for name, count in self.acknowledged.items():
            assert [int(event.value) for event in events if event.key == name.encode()] == [*range(1, count + 1)]
        transfers = self.acknowledged["transfers-a"] + self.acknowledged["transfers-b"]
        assert sum(event.key.startswith(b"account") for event in events) == 2 * transfers


def start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def fail(error):
    traceback.print_exception(error.exc_value)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = fail
    UpgradeLoad(sys.argv[1], json.loads(sys.argv[2])).run()
