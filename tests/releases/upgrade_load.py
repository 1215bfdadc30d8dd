"""Loads that check their own results. A client of an earlier release runs one of them until stdin closes.

    PYTHON -I upgrade_load.py ADDRESS LOGIN_AS_JSON PAUSE_S    writes, transfers and watchers
    PYTHON -I upgrade_load.py URL --shop NAME                  a table, a queue and Celery's tasks
    PYTHON -I upgrade_load.py URL --orders NAME                the same without Celery
    PYTHON -I upgrade_load.py URL --log NAME                   appends, and a reader of them
    PYTHON -I upgrade_load.py URL --standby                    reads of the first load's rows on a standby

It prints a line once all its parts have made progress. Any error of a call is a failure.
"""

import json
import os
import random
import sys
import threading
import time
import traceback
from collections import Counter
from dataclasses import dataclass, replace

import shardkv
from shardkv import Client

ACCOUNTS = [f"account{number}" for number in range(8)]
OPENING_BALANCE = 100
WARM_UP = 10
"""Calls of each kind before the load counts as running."""
WAIT_S = 120


def row(number):
    return b"row%06d" % number, b"%06d" % number * 100


def check_state(reader):
    """Check a consistent state, and return its number of rows."""
    assert sum(map(int, reader.get_many(ACCOUNTS).values())) == OPENING_BALANCE * len(ACCOUNTS)
    rows = list(reader.scan(prefix="row"))
    assert rows == [row(number) for number in range(len(rows))]
    return len(rows)


class RepeatedCalls:
    """Threads that each repeat a call, in turn through a router and directly. They count the calls that returned."""

    warm_up = WARM_UP

    def __init__(self, address, login, pause_s):
        self.pause_s = pause_s
        self.clients = [Client(address, direct=direct, timeout=60, **login) for direct in (False, True)]
        self.acknowledged = Counter()
        self.slowest_s = Counter()
        self.stopping = threading.Event()
        self.warm = threading.Semaphore(0)

    def repeat_until_stdin_closes(self, calls):
        callers = [start(self.repeat, *each) for each in calls.items()]
        for _ in callers:
            self.warm.acquire()
        print("running", flush=True)
        sys.stdin.read()
        self.stopping.set()
        for thread in callers:
            thread.join()

    def repeat(self, name, call):
        while not self.stopping.wait(self.pause_s):
            number = self.acknowledged[name]
            started = time.monotonic()
            call(self.clients[number % 2], name, number)
            self.slowest_s[name] = max(self.slowest_s[name], round(time.monotonic() - started, 2))
            self.acknowledged[name] += 1
            if number == self.warm_up:
                self.warm.release()


class UpgradeLoad(RepeatedCalls):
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
        self.repeat_until_stdin_closes(calls)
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


@dataclass
class Order:
    shop: str
    number: int
    invoice: str
    state: str = "placed"
    shipments: int = 0


def orders_in(db):
    indexes = {"indexes": {"by_state": "state", "by_number": ("number", "shop")}, "unique": {"invoice": "invoice"}}
    return db.table(shardkv.Table("orders", Order, key=("shop", "number"), **indexes))


def ship_next(db):
    """Finish a job of any shop, in one transaction with the change of its order. Return whether there was one."""

    def ship(tx, job):
        tx.queue("shipping").finish(job)
        order = orders_in(tx).get(*job.payload)
        orders_in(tx).put(replace(order, state="shipped", shipments=order.shipments + 1))

    job = db.queue("shipping").take(wait=0.1, lease=WAIT_S)
    if job is not None:
        assert job.attempt == 1, f"the job {job.payload} was taken twice"
        db.transact(ship, job)
    return job is not None


class OrderLoad(RepeatedCalls):
    """One of several programs that share a table and a queue."""

    warm_up = 2

    def __init__(self, url, shop):
        super().__init__(url, {}, pause_s=0.5)
        self.shop = shop
        self.calls = {"orders": self.place, "takes": self.ship}

    def place(self, db, name, number):
        order = Order(self.shop, number, f"{self.shop}-{number}")

        def place(tx):
            orders_in(tx).put(order, if_absent=True)
            tx.queue("shipping").put([self.shop, number], delay=number % 3 / 10)

        db.transact(place)
        assert orders_in(db).index("invoice").get(order.invoice).number == number
        assert [each.invoice for each in orders_in(db).index("by_number").scan(number, self.shop)] == [order.invoice]

    def ship(self, db, name, number):
        ship_next(db)

    def run(self):
        """At the end, print what was acknowledged, for `check_orders`."""
        self.repeat_until_stdin_closes(self.calls)
        print(json.dumps({"version": shardkv.__version__, **self.acknowledged, "slowest_s": self.slowest_s}))


class ShopLoad(OrderLoad):
    """The programs also share workers with the tasks of `celery_app.py`."""

    def __init__(self, url, shop):
        from celery import Celery

        from shardkv.contrib.celery import register

        super().__init__(url, shop)
        register()
        self.app = Celery(broker=url, backend=url, set_as_current=False)
        self.app.conf.update(json.loads(os.environ["TEST_SETTINGS"]))
        self.calls |= {"tasks": self.send_task, "chords": self.send_chord}

    def send_task(self, db, name, number):
        self.app.send_task("note", [f"{self.shop}:{number}"], countdown=number % 2 / 10).get(WAIT_S)

    def send_chord(self, db, name, number):
        from celery import chord

        header = [self.app.signature("add", (number, each)) for each in range(3)]
        assert chord(header, app=self.app)(self.app.signature("total")).get(WAIT_S) == 3 * number + 3


class LogLoad(RepeatedCalls):
    """A writer of a named log and of one under a plain prefix, and a reader that continues where it was."""

    def __init__(self, url, name):
        super().__init__(url, {}, pause_s=0.1)
        self.prefix, self.read_values = log_prefix(name), []
        self.position = self.prefix
        self.log_name, self.entries = name, []

    def append(self, db, name, number):
        db.append(self.prefix, str(number))
        db.log(self.log_name).append(str(number))

    def read(self, db, name=None, number=None):
        for key, value in db.scan(self.position + b"\0", self.prefix + b"\xff"):
            self.position = key
            self.read_values.append(int(value))
        self.entries += db.log(self.log_name).read(after=self.entries[-1].position if self.entries else None)

    def run(self):
        """At the end, print the number of entries."""
        self.repeat_until_stdin_closes({"appends": self.append, "reads": self.read})
        self.read(self.clients[0])
        assert self.read_values == [*range(self.acknowledged["appends"])], "an entry was lost, doubled or passed"
        assert [int(entry.value) for entry in self.entries] == self.read_values, "the named log differs"
        print(len(self.read_values))


def log_prefix(name):
    return b"log:{%b}:" % name.encode()


class StandbyLoad(RepeatedCalls):
    """A reader of the counter of `UpgradeLoad`, which must never go back."""

    writes = 0

    def read(self, db, name, number):
        before, self.writes = self.writes, int(db.get("writes"))
        assert self.writes >= before

    def run(self):
        self.repeat_until_stdin_closes({"reads": self.read})


def check_orders(db, reports):
    """Ship the remaining orders, and compare the keyspace with what each `OrderLoad` has printed, by its name."""
    shipping = db.queue("shipping")
    while ship_next(db) or (counts := shipping.counts()).ready + counts.delayed:
        pass
    assert (counts.running, counts.dead) == (0, 0)
    expected = [
        Order(shop, number, f"{shop}-{number}", "shipped", shipments=1)
        for shop in sorted(reports)
        for number in range(reports[shop]["orders"])
    ]
    orders = orders_in(db)
    assert list(orders.scan()) == expected, "an order is lost, or was not shipped exactly once"
    for name in ("by_state", "by_number", "invoice"):
        found = sorted(orders.index(name).scan(), key=lambda order: (order.shop, order.number))
        assert found == expected, f"the index {name} differs from the records"
    assert orders.verify().ok


def check_shops(db, reports):
    """Do the same for each `ShopLoad`, and check its tasks."""
    check_orders(db, reports)
    runs = {f"runs:{shop}:{number}": 1 for shop, report in reports.items() for number in range(report["tasks"])}
    runs["runs:total"] = sum(report["chords"] for report in reports.values())
    assert {key.decode(): int(count) for key, count in db.scan(prefix="runs:")} == runs, "a task did not run once"


def start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def fail(error):
    traceback.print_exception(error.exc_value)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = fail
    if sys.argv[2] == "--shop":
        ShopLoad(sys.argv[1], sys.argv[3]).run()
    elif sys.argv[2] == "--orders":
        OrderLoad(sys.argv[1], sys.argv[3]).run()
    elif sys.argv[2] == "--log":
        LogLoad(sys.argv[1], sys.argv[3]).run()
    elif sys.argv[2] == "--standby":
        StandbyLoad(sys.argv[1], {}, pause_s=0.1).run()
    else:
        UpgradeLoad(sys.argv[1], json.loads(sys.argv[2]), float(sys.argv[3])).run()
