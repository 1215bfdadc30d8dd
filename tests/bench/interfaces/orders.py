"""The data of all rows: orders in a random sequence, as records, documents, keys with values, and files."""

import csv
import json
import random
from dataclasses import dataclass, fields
from datetime import date, timedelta
from functools import cached_property
from itertools import batched, islice
from pathlib import Path

lazy import duckdb

from shardkv import Table

FIRST_DAY = date(2026, 1, 1)
WORDS = ["leave", "at", "the", "back", "door,", "ring", '"twice"', "über", "naïve", "café", "東京", "fragile", "call"]
WORDS += ["before", "noon"]
KEY = "order:{id:08d}"


@dataclass
class Order:
    id: int
    customer: str
    state: str
    placed: date
    cents: int
    weight: float
    gift: bool
    city: str
    note: str


TABLE = Table("orders", Order, key="id", indexes={"by_state": ("state", "placed"), "by_customer": "customer"})
COLUMNS = """id bigint primary key, customer text, state text, placed date, cents bigint, weight float8, gift bool,
    city text, note text"""


class Orders:
    def __init__(self, count: int) -> None:
        self.count = count

    @cached_property
    def records(self) -> list[Order]:
        pick = random.Random(1)
        return [
            Order(
                number,
                f"customer-{pick.randrange(5000)}",
                pick.choice(["open", "paid", "sent", "lost"]),
                FIRST_DAY + timedelta(pick.randrange(400)),
                pick.randrange(10**6),
                round(pick.random() * 30, 3),
                pick.random() < 0.1,
                pick.choice(["Reykjavík", "São Paulo", "Oslo", "New York"]),
                " ".join(pick.choices(WORDS, k=pick.randrange(1, 20))),
            )
            for number in pick.sample(range(self.count), self.count)
        ]

    @cached_property
    def documents(self) -> dict[str, dict]:
        return {KEY.format(id=each.id): vars(each) | {"placed": str(each.placed)} for each in self.records}

    @cached_property
    def pairs(self) -> dict[str, str]:
        encode = json.JSONEncoder(ensure_ascii=False).encode
        return {key: encode(value) for key, value in self.documents.items()}

    def file(self, form: str) -> str:
        """Return the name of a `csv`, `jsonl` or `parquet` file in the current directory."""
        path = Path(f"orders-{self.count}.{form}")
        if path.exists():
            return path.name
        if form == "csv":
            with path.open("w", newline="", encoding="utf-8") as out:
                writer = csv.writer(out)
                writer.writerow(each.name for each in fields(Order))
                writer.writerows(vars(each).values() for each in self.records)
        elif form == "jsonl":
            path.write_text("".join(f"{line}\n" for line in self.pairs.values()), "utf-8")
        else:
            duckdb.execute(f"copy (from '{self.file('csv')}') to '{path}'")
        return path.name


FEW = Orders(100)


def batches[Value](items: dict[str, Value], size: int, count: int | None = None) -> list[dict[str, Value]]:
    """Return the first `count` batches; by default all."""
    return list(map(dict, islice(batched(items.items(), size, strict=False), count)))
