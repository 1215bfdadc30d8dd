"""The rows in shardkv. Each layout wraps a transaction or a client with the JSON codec. An id is (table, *key)."""

from itertools import groupby
from operator import itemgetter

from msgspec import defstruct
from msgspec.structs import asdict

from shardkv import Table, encode_key
from tests.worlds.tpcc import business
from tests.worlds.tpcc.data import COUNTERS, DISTRICTS, FIELDS, INDEXES, KEYS, TEXTS, population, row

RECORDS = {
    name: defstruct(name, [(field, str if field in TEXTS else int) for field in fields])
    for name, fields in FIELDS.items()
    if name not in COUNTERS
}
TABLES = {
    name: Table(name, record, key=tuple(KEYS[name]), indexes=INDEXES.get(name, {}), tag=name != "item")
    for name, record in RECORDS.items()
}


class TaggedKeys:
    """JSON under plain keys, with the warehouse as their tag, and two indexes that the program maintains."""

    warehouse = "w{%03d}"

    def __init__(self, tx):
        self.tx = tx

    def key(self, table, first, *rest):
        if table == "item":
            return f"item:{first:06}"
        fields = (f"{each}:" if isinstance(each, str) else f"{each:06}:" for each in rest)
        return f"{self.warehouse % first}:{table}:{''.join(fields)}"

    def _values(self, *bounds, **options):
        return [value for _, value in self.tx.scan(*bounds, **options)]

    def get_many(self, ids):
        return [*self.tx.get_many([self.key(*each) for each in ids]).values()]

    def update(self, table, records):
        values = map(itemgetter("value"), records) if table in COUNTERS else records
        keys = (self.key(table, *map(each.get, KEYS[table])) for each in records)
        self.tx.put_many(dict(zip(keys, values, strict=True)))

    def insert(self, table, records):
        self.update(table, records)
        for index, fields in INDEXES.get(table, {}).items():
            self.tx.put_many({self.key(index, *map(each.get, fields)): each[KEYS[table][-1]] for each in records})

    load = insert

    def add(self, counter, amount, **options):
        self.tx.add(self.key(*counter), amount, **options)

    def delete(self, table, *key):
        self.tx.delete(self.key(table, *key))

    def named(self, w, d, last):
        return self._values(prefix=self.key("named", w, d, last))

    def last_order(self, w, d, c):
        return self._values(prefix=self.key("ordered", w, d, c), reverse=True, limit=1)[0]

    def lines(self, w, d, first, stop):
        return self._values(self.key("line", w, d, first), self.key("line", w, d, stop))

    def oldest_undelivered(self, w):
        found = self.tx.scan_many([self.key("undelivered", w, d) for d in DISTRICTS], limit=1)
        return [value for rows in found.values() for _, value in rows]

    def rows_of(self, table, w):
        if table not in COUNTERS:
            return self._values(prefix=self.key(table, w))
        keys = [(w, d) for d in DISTRICTS] if "d" in KEYS[table] else [(w,)]
        return [row(table, *key, self.tx.get(self.key(table, *key))) for key in keys]


class UntaggedKeys(TaggedKeys):
    warehouse = "w%03d"


class Tables(TaggedKeys):
    """Tables with the warehouse as their tag. The counters are plain keys with the same tag."""

    def key(self, table, first, *rest):
        return f"{table}:{{{encode_key(first)}}}{rest}"

    def _table(self, name):
        return self.tx.table(TABLES[name])

    def get_many(self, ids):
        found = []
        for table, own in groupby(ids, itemgetter(0)):
            if table in COUNTERS:
                found += super().get_many(own)
            else:
                records = self._table(table).get_many([each[1:] for each in own])
                found += (record and asdict(record) for record in records.values())
        return found

    def update(self, table, records):
        self._table(table).put_many([RECORDS[table](**each) for each in records])

    insert = update

    def load(self, table, records):
        if table in COUNTERS:
            super().update(table, records)
        else:
            self._table(table).load(RECORDS[table](**each) for each in records)

    def delete(self, table, *key):
        self._table(table).delete(*key)

    def named(self, w, d, last):
        return [each.c for each in self._table("customer").index("named").scan(w, d, last)]

    def last_order(self, w, d, c):
        return next(self._table("orders").index("ordered").scan(w, d, c, reverse=True, limit=1)).o

    def lines(self, w, d, first, stop):
        return [*map(asdict, self._table("line").scan(w, d, start=first, stop=stop))]

    def oldest_undelivered(self, w):
        return [asdict(each) for d in DISTRICTS for each in self._table("undelivered").scan(w, d, limit=1)]

    def rows_of(self, table, w):
        return super().rows_of(table, w) if table in COUNTERS else [*map(asdict, self._table(table).scan(w))]


class ShardKVStore:
    """`db`: a client with the JSON codec. `layout`: one of the classes above."""

    def __init__(self, db, layout):
        self._db, self._layout = db, layout
        self.rows_of = layout(db).rows_of
        self.close = db.close

    def load(self, size):
        for table, records in population(size).items():
            self._layout(self._db).load(table, records)

    def run(self, kind, inputs):
        return self._db.transact(lambda tx: getattr(business, kind)(self._layout(tx), *inputs))
