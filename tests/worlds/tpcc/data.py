"""The tables, their first rows, and the inputs of the transactions.

Fields have the standard's letters: w, d, c, o and i number a warehouse, district, customer, order and item, n a line.
`sw` is the warehouse that supplies a line, and `cw` and `cd` are those of a customer who pays elsewhere. Money is in
cents, and `text` stands for names and addresses.
"""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass

SCHEMA = {  # the fields of the key, and the others
    "item": ("i", "price text"),
    "warehouse": ("w", "tax text"),
    "district": ("w d", "tax text"),
    "customer": ("w d c", "last first bad discount balance paid payments deliveries text data"),
    "history": ("w d id", "cw cd c amount text"),
    "orders": ("w d o", "c carrier lines"),
    "undelivered": ("w d o", ""),
    "line": ("w d o n", "i sw quantity amount delivered text"),
    "stock": ("w i", "quantity sold sales remote text"),
    "warehouse_income": ("w", "value"),
    "district_income": ("w d", "value"),
    "next_order": ("w d", "value"),
}
KEYS = {name: key.split() for name, (key, _) in SCHEMA.items()}
FIELDS = {name: " ".join(both).split() for name, both in SCHEMA.items()}
INDEXES = {"customer": {"named": ("w", "d", "last", "first")}, "orders": {"ordered": ("w", "d", "c", "o")}}
COUNTERS = "warehouse_income", "district_income", "next_order"
TEXTS = "text", "data", "last", "first"
DISTRICTS = range(1, 11)
MIX = {"new_order": 45, "payment": 43, "order_status": 4, "delivery": 4, "stock_level": 4}
RECENT_ORDERS = 20


class UnknownItem(Exception):
    """Rolls back one order in a hundred."""


@dataclass(frozen=True)
class Size:
    """The standard has 100,000 items, and 3,000 customers and first orders in each district."""

    warehouses: int = 4
    items: int = 10_000
    customers: int = 60


def row(table, *values):
    return dict(zip(FIELDS[table], values, strict=True))


def middle(ids):
    """Choose among the customers with one last name."""
    return ids[(len(ids) - 1) // 2]


def district_text(stock_text, d):
    return stock_text[24 * (d - 1) : 24 * d]


def _skewed(rng, count, share):
    """From 1 to count, by the OR of two random numbers, of which one has about this share of the range."""
    mask = (1 << max(1, round(count * share)).bit_length()) - 1
    return ((rng.randint(0, mask) | rng.randint(1, count)) + 7) % count + 1


def _last_name(rng, size):
    return f"N{_skewed(rng, size.customers // 3, 0.2):04}"


def population(size):
    """Return the first rows of each table."""
    rng, tables = random.Random(1), defaultdict(list)

    def text(length):
        return rng.randbytes(length // 2).hex()

    def add(table, *values):
        tables[table].append(row(table, *values))

    def add_customer(w, d, c):
        last = f"N{c:04}" if c <= size.customers // 3 else _last_name(rng, size)
        is_bad, discount = int(rng.random() < 0.1), rng.randint(0, 5000)
        add("customer", w, d, c, last, text(12), is_bad, discount, -1000, 1000, 1, 0, text(90), text(400))
        add("history", w, d, c, w, d, c, 1000, text(18))

    def add_order(w, d, o, c):
        is_delivered, lines = int(o <= 0.7 * size.customers), rng.randint(5, 15)
        add("orders", w, d, o, c, is_delivered, lines)
        if not is_delivered:
            add("undelivered", w, d, o)
        for n in range(1, lines + 1):
            amount = 0 if is_delivered else rng.randint(1, 999_999)
            add("line", w, d, o, n, rng.randint(1, size.items), w, 5, amount, is_delivered, text(24))

    for i in range(1, size.items + 1):
        add("item", i, rng.randint(100, 10_000), text(60))
    for w in range(1, size.warehouses + 1):
        add("warehouse", w, rng.randint(0, 2000), text(70))
        add("warehouse_income", w, 1000 * size.customers * len(DISTRICTS))
        for i in range(1, size.items + 1):
            add("stock", w, i, rng.randint(10, 100), 0, 0, 0, text(280))
        for d in DISTRICTS:
            add("district", w, d, rng.randint(0, 2000), text(70))
            add("district_income", w, d, 1000 * size.customers)
            add("next_order", w, d, size.customers + 1)
            for o, c in enumerate(rng.sample(range(1, size.customers + 1), size.customers), 1):
                add_customer(w, d, c)
                add_order(w, d, o, c)
    return tables


def _inputs(rng, size, kind, w):
    def warehouse(remote_share):
        others = [each for each in range(1, size.warehouses + 1) if each != w]
        return rng.choice(others) if others and rng.random() < remote_share else w

    d, c = rng.choice(DISTRICTS), _skewed(rng, size.customers, 0.3)
    who = _last_name(rng, size) if rng.random() < 0.6 else c
    match kind:
        case "new_order":
            items = sorted({_skewed(rng, size.items, 0.08) for _ in range(rng.randint(5, 15))})
            if rng.random() < 0.01:
                items[-1] = size.items + 1
            return w, d, c, [(i, warehouse(0.01), rng.randint(1, 10)) for i in items]
        case "payment":
            cw = warehouse(0.15)
            cd = d if cw == w else rng.choice(DISTRICTS)
            return w, d, cw, cd, who, rng.randint(100, 500_000), rng.getrandbits(60)
        case "order_status":
            return w, d, who
        case "delivery":
            return w, rng.randint(1, 10)
    return w, d, rng.randint(10, 20)


class Terminal:
    """One caller, who works for one warehouse. `done`: its acknowledged transactions, and delivered orders."""

    def __init__(self, store, size, number):
        self._store, self._size = store, size
        self._rng = random.Random(number)
        self._warehouse = 1 + number % size.warehouses
        self._deck = []
        self.done = Counter()

    def run_one(self):
        self._deck = self._deck or self._rng.sample([*MIX], 100, counts=MIX.values())
        kind = self._deck.pop()
        try:
            result = self._store.run(kind, _inputs(self._rng, self._size, kind, self._warehouse))
        except UnknownItem:
            return
        self.done[kind] += result if kind == "delivery" else 1
