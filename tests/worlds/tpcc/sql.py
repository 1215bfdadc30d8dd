"""The workload on PostgreSQL: SERIALIZABLE, with prepared statements, and one statement for each set of rows."""

import random
import time
from itertools import count

import psycopg

from tests.worlds.tpcc.data import (
    FIELDS,
    INDEXES,
    KEYS,
    RECENT_ORDERS,
    TEXTS,
    UnknownItem,
    district_text,
    middle,
    population,
    row,
)

SETTINGS = (
    # Otherwise, it would lock the small tables as a whole, and plan each statement again.
    "enable_seqscan=off",
    "max_pred_locks_per_transaction=1024",
    "max_pred_locks_per_page=64",
    "plan_cache_mode=force_generic_plan",
    "jit=off",
    "log_min_messages=fatal",
)
CONFLICTS = psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected

TAXES = """select warehouse.tax, district.tax, discount, last, bad
    from warehouse join district using (w) join customer using (w, d) where (w, d, c) = (%s, %s, %s)"""
TAKE_STOCK = """update stock s
    set quantity = quantity - q + case when quantity - q < 10 then 91 else 0 end,
        sold = sold + q, sales = sales + 1, remote = remote + (sw <> %s)::int
    from unnest(%s::bigint[], %s::bigint[], %s::bigint[]) u(i, sw, q)
    where s.w = sw and s.i = u.i returning s.i, text"""
INSERT_LINES = """insert into line select %s, %s, %s, n, i, sw, q, a, 0, t
    from unnest(%s::bigint[], %s::bigint[], %s::bigint[], %s::bigint[], %s::text[])
    with ordinality u(i, sw, q, a, t, n)"""
NAMES = "select warehouse.text, district.text from warehouse join district using (w) where (w, d) = (%s, %s)"
PAY = """update customer
    set balance = balance - %s, paid = paid + %s, payments = payments + 1,
        data = case when bad = 1 then left(%s || data, 500) else data end
    where (w, d, c) = (%s, %s, %s) returning *"""
OLDEST = """select g, o from generate_series(1, 10) g,
    lateral (select o from undelivered where w = %s and d = g order by o limit 1) u"""
DELIVER = """with u as (delete from undelivered where (w, d, o) = (%(w)s, %(d)s, %(o)s)),
    x as (update orders set carrier = %(carrier)s where (w, d, o) = (%(w)s, %(d)s, %(o)s) returning c),
    l as (update line set delivered = 1 where (w, d, o) = (%(w)s, %(d)s, %(o)s) returning amount)
    update customer set balance = balance + (select sum(amount) from l), deliveries = deliveries + 1
    where w = %(w)s and d = %(d)s and c = (select c from x)"""
LOW_STOCK = """select count(*) from stock where w = %s and quantity < %s
    and i = any(array(select i from line where w = %s and d = %s and o >= %s and o < %s))"""


class PostgresStore:
    """One connection, with the methods of `ShardKVStore`."""

    def __init__(self, address):
        self._db = psycopg.connect(address, autocommit=True, prepare_threshold=0)
        self._cursor = self._db.cursor()
        self.close = self._db.close

    def _sql(self, text, *values, **named):
        self._cursor.execute(text, values or named or None)
        return self._cursor.fetchall() if self._cursor.rownumber is not None else None

    def load(self, size):
        for table, records in population(size).items():
            columns = ", ".join(f"{field} {'text' if field in TEXTS else 'bigint'}" for field in FIELDS[table])
            self._sql(f"create table {table} ({columns}, primary key ({', '.join(KEYS[table])}))")
            with self._cursor.copy(f"copy {table} from stdin") as copy:
                for each in records:
                    copy.write_row([*each.values()])
            for fields in INDEXES.get(table, {}).values():
                self._sql(f"create index on {table} ({', '.join(fields)})")
        self._sql("vacuum analyze")

    def rows_of(self, table, w):
        return [row(table, *each) for each in self._sql(f"select * from {table} where w = %s", w)]

    def run(self, kind, inputs):
        attempts = count(1)
        while True:
            self._sql("begin isolation level serializable" + " read only" * (kind in ("order_status", "stock_level")))
            try:
                result = getattr(self, kind)(*inputs)
                self._sql("commit")
                return result
            except (*CONFLICTS, UnknownItem) as error:
                self._db.pgconn.exec_(b"rollback")  # psycopg's own would discard the prepared statements
                if isinstance(error, UnknownItem):
                    raise
                time.sleep(random.uniform(0, 0.001 * 2 ** min(next(attempts), 7)))

    def new_order(self, w, d, c, wanted):
        [[o]] = self._sql("update next_order set value = value + 1 where (w, d) = (%s, %s) returning value - 1", w, d)
        self._sql(TAXES, w, d, c)
        items, suppliers, quantities = map(list, zip(*wanted, strict=True))
        prices = {i: price for i, price, _ in self._sql("select * from item where i = any(%s::bigint[])", items)}
        if len(prices) < len(items):
            raise UnknownItem
        stock_texts = dict(self._sql(TAKE_STOCK, w, items, suppliers, quantities))
        amounts = [quantity * prices[i] for i, _, quantity in wanted]
        texts = [district_text(stock_texts[i], d) for i in items]
        self._sql("insert into orders values (%s, %s, %s, %s, 0, %s)", w, d, o, c, len(items))
        self._sql("insert into undelivered values (%s, %s, %s)", w, d, o)
        self._sql(INSERT_LINES, w, d, o, items, suppliers, quantities, amounts, texts)

    def _customer_number(self, w, d, who):
        if isinstance(who, int):
            return who
        return middle(self._sql("select c from customer where (w, d, last) = (%s, %s, %s) order by first", w, d, who))[
            0
        ]

    def payment(self, w, d, cw, cd, who, amount, number):
        self._sql("update warehouse_income set value = value + %s where w = %s", amount, w)
        self._sql("update district_income set value = value + %s where (w, d) = (%s, %s)", amount, w, d)
        text = "".join(name[:10] for name in self._sql(NAMES, w, d)[0])
        c = self._customer_number(cw, cd, who)
        self._sql(PAY, amount, amount, f"{c} {cd} {cw} {d} {w} {amount} ", cw, cd, c)
        self._sql("insert into history values (%s, %s, %s, %s, %s, %s, %s, %s)", w, d, number, cw, cd, c, amount, text)

    def order_status(self, w, d, who):
        c = self._customer_number(w, d, who)
        self._sql("select * from customer where (w, d, c) = (%s, %s, %s)", w, d, c)
        [order] = self._sql("select * from orders where (w, d, c) = (%s, %s, %s) order by o desc limit 1", w, d, c)
        self._sql("select * from line where (w, d, o) = (%s, %s, %s)", *order[:3])

    def delivery(self, w, carrier):
        oldest = self._sql(OLDEST, w)
        for d, o in oldest:
            self._sql(DELIVER, w=w, d=d, o=o, carrier=carrier)
        return len(oldest)

    def stock_level(self, w, d, threshold):
        [[o]] = self._sql("select value from next_order where (w, d) = (%s, %s)", w, d)
        return self._sql(LOW_STOCK, w, threshold, w, d, o - RECENT_ORDERS, o)[0][0]
