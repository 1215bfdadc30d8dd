"""Concurrent programs whose results do not depend on the order of their calls. Any release from 0.6.0 on runs them:

    PYTHON -I compared_programs.py NAME URL VALUE_BYTES

It prints what the program and a watch of the keyspace have seen, as JSON. Any error of a call is a failure.
Add a program for each new shortcut or limit, with only the calls that the last release has.
"""

import asyncio
import json
import os
import random
import subprocess
import sys
import zlib
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import redis.asyncio

from shardkv import Admin, AsyncClient, ConditionFailed, InvalidNumber, Table, UniqueViolation

CALLERS = 12
ROUNDS = 8
WATCHED = "w:"
"""Each key with this prefix must get the same values in every run, in the same order."""


@dataclass
class Member:
    number: int
    name: str
    team: int
    photo: str


def checksum(rows):
    return len(rows), sum(
        place * zlib.crc32(value or b"-", zlib.crc32(key)) for place, (key, value) in enumerate(rows, 1)
    )


def evict_tables(directory):
    """Make the next reads of these tables go to the disk."""
    for path in Path(directory).glob("shardkv-data/node-*/store/tables/*.sst"):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Programs:
    def __init__(self, url, value_bytes):
        self.url = url
        self.value_bytes = value_bytes
        self.clients = [AsyncClient(url, direct=direct, timeout=120) for direct in (False, True)]
        self.db = self.clients[0]
        count = min(30_000, 24_000_000 // value_bytes)
        self.keys = [b"{%d}:%05d" % (n % 6, n) if n % 2 else b"{%05d" % n for n in range(count)]
        """Half of them are in three large tags."""

    def value(self, seed):
        return random.Random(seed).randbytes(self.value_bytes)

    async def together(self, call, rounds=ROUNDS):
        """Run `call(db, number)` with different numbers, through a router and directly. Return all results."""

        async def caller(first):
            return [await call(self.clients[first % 2], first + CALLERS * each) for each in range(rounds)]

        return [result for results in await asyncio.gather(*map(caller, range(CALLERS))) for result in results]

    async def transactions(self, function):
        return await self.together(lambda db, number: db.transact(function, number))

    async def compact(self):
        with Admin(self.url, timeout=120) as admin:
            await asyncio.to_thread(admin.compact)

    async def seats(self):
        """Absent keys and ranges decide what is written, in another shard (T38 to T40)."""

        async def book(tx, number):
            show, rival = number // CALLERS, number ^ 1
            if await tx.exists(f"seat:{show}:{rival}") or await tx.count(prefix=f"seat:{show}:") == 4:
                return 0
            tx.put(f"seat:{show}:{number}", self.value(number))
            return 1

        async def leave(tx, number):
            if all([await tx.get(f"{each}:duty") for each in (number, number ^ 1)]):
                tx.put(f"{number}:duty", "")
                return 1
            return 0

        await self.db.put_many({f"{number}:duty": self.value(number) for number in range(CALLERS * ROUNDS)})
        return [sum(await self.transactions(function)) for function in (book, leave)]

    async def token(self):
        """Readers look for a key that others keep moving (T38)."""

        async def move_or_count(tx, number):
            places = [f"{place}:token" for place in range(4)]
            found = [key for key in places[:2] if await tx.exists(key)]
            found += [key for place in places[2:] async for key, _ in tx.scan(prefix=place)]
            counts.add(len(found))  # also in attempts that fail
            if number % 4 == 0:
                tx.put(places[number // CALLERS % 4], await tx.pop(found[0]))

        counts = set()
        await self.db.put("0:token", self.value(0))
        await self.transactions(move_or_count)
        return sorted(counts)

    async def counters(self):
        """Additions beside readers, and beside additions that fail (T41)."""

        async def order(tx, number):
            if number % 6 == 0:
                return await tx.incr("w:orders") - await tx.incr("w:z")
            await tx.get("price")
            tx.add("w:orders", ttl_if_new=3600)
            tx.add("w:text" if number % 7 == 0 else "w:z")
            tx.put(f"w:receipt:{number}", self.value(number))
            return "ordered"

        async def visit(tx, number):
            await tx.get("price")
            tx.add("w:visits")

        async def call(db, number):
            try:
                return await db.transact(order, number)
            except InvalidNumber:
                return "no number"

        await self.db.put_many({"price": self.value(0), "w:text": "text", "w:orders": "0"})
        await self.transactions(visit)
        return await self.together(call), await self.db.ttl("w:orders")

    async def tables(self):
        async def join(tx, number):
            member = Member(number, f"name{number // 2}", number // 4, self.value(number).hex())
            with suppress(UniqueViolation):
                await tx.table(table).put(member)
                tx.queue("welcome").put(member.name)

        table = Table("members", Member, key="number", indexes={"team": "team"}, unique={"name": "name"})
        await self.transactions(join)
        teams = [member.team async for member in self.db.table(table).index("team").scan()]
        return teams, (await self.db.queue("welcome").counts()).ready

    async def redis_blocks(self):
        async def count(_, number):
            await db.set(f"w:own:{number}", self.value(number))
            own = f"own:{number}"
            assert (await db.pipeline(False).set(own, 1).set("last", own).set(own, 2).get(own).execute())[-1] == b"2"
            return await db.pipeline().incr("hits").expire("hits", 3600).execute()

        url = urlsplit(self.url)
        login = {"username": url.username, "password": unquote(url.password)}
        tls = {"ssl": True, "ssl_ca_certs": parse_qs(url.query)["ca_file"][0]}
        async with redis.asyncio.Redis(host=url.hostname, port=url.port, **login, **tls) as db:
            return sorted(await self.together(count))

    async def cached_rows(self):
        """Rows change after each kind of read has cached them."""

        async def change(db, number):
            key = f"w:cached:{number}"
            value, version = await db.get(key, with_version=True) or (None, None)
            assert value == await db.get(key) == await db.transact(lambda tx: tx.get(key))
            seen = zlib.crc32(value or b""), value and await db.ttl(key) < 4000
            if value is None:
                await db.put(key, self.value(number + turn), if_absent=True, ttl=3600 if number % 2 else None)
            elif number % 3:
                await db.put(key, self.value(number + turn), if_version=version)
                with suppress(ConditionFailed):
                    await db.put(key, "stale", if_version=version)
            else:
                await db.delete(key)
            return seen

        results = []
        for turn in range(3):
            if turn:
                await self.compact()
            results.append(await self.together(change, rounds=4))
        return results

    async def imports(self):
        """Store the rows of the remaining programs. One key comes twice."""

        def run(*words, text=None):
            command = [sys.executable, "-I", "-m", "shardkv", "--router", self.url, *words, "--timeout", "120"]
            return subprocess.run(command, input=text, stdout=subprocess.PIPE, check=True).stdout

        half = self.value_bytes // 2
        lines = [b"%b,%b\n" % (key, self.value(key)[:half].hex().encode()) for key in self.keys]
        text = b"".join([b"key,value\n", self.keys[-1], b",replaced\n", *lines])
        counts = json.loads(await asyncio.to_thread(run, "import", "-", "--json", text=text))
        await self.compact()
        exported = await asyncio.to_thread(run, "export", "--snapshot", "--prefix", "{", "-")
        return counts["imported"], counts["repeated"], zlib.crc32(exported)

    async def cold_gets(self):
        """Far more gets than the disk is given at once."""
        evict_tables(".")
        keys = random.Random(0).sample(self.keys, 600)
        batches = asyncio.gather(*(self.db.get_many(self.keys[first::60]) for first in range(CALLERS)))
        values = await asyncio.gather(*(self.clients[place % 2].get(key) for place, key in enumerate(keys)))
        return checksum([*zip(keys, values, strict=True)]), [checksum(each.items()) for each in await batches]

    async def cold_scans(self):
        async def scan(db, number):
            limit = None if number < 4 else 10 if number % 3 else len(self.keys) // 25
            bound = sorted_keys[number * 37 % len(sorted_keys)]
            start, stop = ("{", "|") if limit is None else ("{", bound) if number & 2 else (bound, "|")
            return checksum([row async for row in db.scan(start, stop, limit=limit, reverse=bool(number & 2))])

        sorted_keys = sorted(self.keys)
        evict_tables(".")
        return await self.together(scan, rounds=3)

    async def range_deletes(self):
        evict_tables(".")
        prefixes = ("{1}", "{00", "w:receipt:")
        deleted = await asyncio.gather(*(self.db.delete_range(prefix=prefix) for prefix in prefixes))
        return deleted, await self.db.count(prefix="{")

    async def run(self, name):
        events = defaultdict(list)
        async with self.clients[0], self.clients[1], self.db.watch(prefix=WATCHED) as watch:
            result = await getattr(self, name)()
            watch.catch_up()
            while not watch.is_caught_up:
                for event in await watch.poll():
                    events[event.key.decode()].append([event.kind, zlib.crc32(event.value or b"")])
        return {"result": result, "events": events}


NAMES = (
    *("seats", "token", "counters", "tables", "redis_blocks", "cached_rows"),
    *("imports", "cold_gets", "cold_scans", "range_deletes"),
)

if __name__ == "__main__":
    print(json.dumps(asyncio.run(Programs(sys.argv[2], int(sys.argv[3])).run(sys.argv[1]))))
