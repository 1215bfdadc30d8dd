"""The calls of sharded.py, for shardkv and for MongoDB. Both classes have the same methods."""

import random
from dataclasses import dataclass
from functools import cache
from itertools import batched

from bson import MaxKey, MinKey
from pymongo import MongoClient, ReplaceOne, UpdateOne
from pymongo.read_concern import ReadConcern

from shardkv import Client, Table
from tests.bench.mongo import SHARDS
from tests.bench.replica_worlds import TIMEOUT_S
from tests.bench.stores import BenchStore

CALLERS = 8
ACCOUNTS, BALANCE = 2000, 1000
BATCH_KEYS, LOAD_KEYS, PAGE_ROWS = 100, 1000, 20
STATES = "open", "paid", "sent", "done"
PLACED_MAX = 10**7


@dataclass
class Order:
    number: int
    customer: str
    state: str
    placed: int
    total: int


ORDERS = Table("orders", Order, key="number", indexes={"by_state": ("state", "placed"), "by_customer": "customer"})


def key(number):
    return f"key:{number:012d}"


def value():
    """Return 100 bytes that compress to half."""
    return random.randbytes(50) * 2


def order(number):
    return Order(number, f"customer-{number // 50}", random.choice(STATES), random.randrange(PLACED_MAX), number % 999)


def thirds(count):
    return [key(count // 3), key(2 * count // 3)]


@dataclass(frozen=True)
class SampleData:
    """The keys, accounts and records of one kind of partitioning, and random choices among them."""

    kind: str
    keys: int
    records: int

    def any_key(self):
        """Return a key that a page of others follows."""
        return key(random.randrange(self.keys - PAGE_ROWS))

    def batch(self, caller):
        """Return keys that no other caller's batch has. MongoDB would otherwise repeat half of its transactions."""
        return [*map(key, random.sample(range(caller, self.keys, CALLERS), BATCH_KEYS))]

    def two_accounts(self):
        return [*map(key, random.sample(range(ACCOUNTS), 2))]

    def any_order(self):
        return order(random.randrange(self.records))

    def page_start(self):
        return random.randrange(PLACED_MAX // 2)


class ShardkvCaller:
    def __init__(self, address: str, data: SampleData, number: int) -> None:
        self._data, self._number = data, number
        self._keys, self._accounts, orders = (
            Client(address, keyspace=f"{name}-{data.kind}", timeout=TIMEOUT_S)
            for name in ("keys", "accounts", "orders")
        )
        self._orders = orders.table(ORDERS)

    @staticmethod
    def create(store: BenchStore, data: SampleData) -> None:
        for name, bounds in ("keys", thirds(data.keys)), ("accounts", thirds(ACCOUNTS)), ("orders", ()):
            split_at = bounds if data.kind == "range" else ()
            store.admin.create_keyspace(f"{name}-{data.kind}", partition=data.kind, split_at=split_at)

    def open_accounts(self):
        self._accounts.put_many(dict.fromkeys(map(key, range(ACCOUNTS)), str(BALANCE)))

    def load_keys(self, numbers):
        for some in batched(numbers, LOAD_KEYS, strict=False):
            self._keys.put_many({key(number): value() for number in some})

    def load_records(self, numbers):
        self._orders.load(map(order, numbers))

    def totals(self):
        """Return the number of keys and of records, and the sum of the accounts."""
        return self._keys.count(), self._orders.count(), sum(int(balance) for _, balance in self._accounts.scan())

    def get(self):
        assert self._keys.get(self._data.any_key())

    linearizable_get = get

    def get_many(self):
        assert all(self._keys.get_many(self._data.batch(self._number)).values())

    def scan(self):
        assert len([*self._keys.scan(self._data.any_key(), limit=PAGE_ROWS)]) == PAGE_ROWS

    def page(self):
        page = self._orders.index("by_state").page("open", start=self._data.page_start(), limit=PAGE_ROWS)
        assert len(page.items) == PAGE_ROWS

    def put(self):
        self._keys.put(self._data.any_key(), value())

    def batch(self):
        with self._keys.batch() as batch:
            batch.put_many(self._data.batch(self._number), [value() for _ in range(BATCH_KEYS)])

    def transfer(self):
        def move(tx):
            found = tx.get_many([payer, payee])
            tx.put_many({payer: str(int(found[payer]) - 1), payee: str(int(found[payee]) + 1)})

        payer, payee = self._data.two_accounts()
        self._accounts.transact(move)

    def put_record(self):
        self._orders.put(self._data.any_order())


class MongoCaller:
    def __init__(self, address: str, data: SampleData, number: int) -> None:
        self._data, self._number = data, number
        client = _mongo_client(address)
        self._keys, self._accounts, self._orders = (client[data.kind][name] for name in ("keys", "accounts", "orders"))
        self._linearizable_keys = self._keys.with_options(read_concern=ReadConcern("linearizable"))
        self._session = client.start_session()

    @staticmethod
    def create(store: BenchStore, data: SampleData) -> None:
        with MongoClient(store.address) as client:
            command = client.admin.command
            for name, bounds in ("keys", thirds(data.keys)), ("accounts", thirds(ACCOUNTS)), ("orders", ()):
                collection = f"{data.kind}.{name}"
                command("shardCollection", collection, key={"_id": 1 if data.kind == "range" else "hashed"})
                if data.kind == "range" and bounds:
                    for bound in bounds:
                        command("split", collection, middle={"_id": bound})
                    for shard, start, stop in zip(SHARDS, [MinKey(), *bounds], [*bounds, MaxKey()], strict=True):
                        command("moveRange", collection, min={"_id": start}, max={"_id": stop}, toShard=shard)
            client[data.kind].orders.create_index([("state", 1), ("placed", 1)])
            client[data.kind].orders.create_index("customer")

    def open_accounts(self):
        self._accounts.insert_many({"_id": key(number), "v": BALANCE} for number in range(ACCOUNTS))

    def load_keys(self, numbers):
        for some in batched(numbers, LOAD_KEYS, strict=False):
            self._keys.insert_many([{"_id": key(number), "v": value()} for number in some], ordered=False)

    def load_records(self, numbers):
        for some in batched(numbers, LOAD_KEYS, strict=False):
            self._orders.insert_many([_document(order(number)) for number in some], ordered=False)

    def totals(self):
        balances = (row["v"] for row in self._accounts.find())
        return self._keys.count_documents({}), self._orders.count_documents({}), sum(balances)

    def get(self):
        assert self._keys.find_one({"_id": self._data.any_key()})["v"]

    def linearizable_get(self):
        assert self._linearizable_keys.find_one({"_id": self._data.any_key()})["v"]

    def get_many(self):
        found = self._keys.find({"_id": {"$in": self._data.batch(self._number)}})
        assert len({row["_id"]: row["v"] for row in found}) == BATCH_KEYS

    def scan(self):
        found = self._keys.find({"_id": {"$gte": self._data.any_key()}}).sort("_id").limit(PAGE_ROWS)
        assert len([(row["_id"], row["v"]) for row in found]) == PAGE_ROWS

    def page(self):
        found = self._orders.find({"state": "open", "placed": {"$gte": self._data.page_start()}})
        assert len([Order(*row.values()) for row in found.sort("placed").limit(PAGE_ROWS)]) == PAGE_ROWS

    def put(self):
        self._keys.replace_one({"_id": self._data.any_key()}, {"v": value()}, upsert=True)

    def batch(self):
        puts = [ReplaceOne({"_id": each}, {"v": value()}, upsert=True) for each in self._data.batch(self._number)]
        self._transact(lambda session: self._keys.bulk_write(puts, ordered=False, session=session))

    def transfer(self):
        def move(session):
            rows = self._accounts.find({"_id": {"$in": [payer, payee]}}, session=session)
            found = {row["_id"]: row["v"] for row in rows}
            balances = {payer: found[payer] - 1, payee: found[payee] + 1}
            changes = [UpdateOne({"_id": name}, {"$set": {"v": balance}}) for name, balance in balances.items()]
            self._accounts.bulk_write(changes, ordered=False, session=session)

        payer, payee = self._data.two_accounts()
        self._transact(move)

    def put_record(self):
        document = _document(self._data.any_order())
        self._orders.replace_one({"_id": document["_id"]}, document, upsert=True)

    def _transact(self, function):
        self._session.with_transaction(function, read_concern=ReadConcern("snapshot"))


def _document(record):
    fields = vars(record)
    return {"_id": fields.pop("number"), **fields}


@cache
def _mongo_client(address):
    return MongoClient(address, w="majority", journal=True, readConcernLevel="majority")
