"""Concurrent programs whose results do not depend on the order of their calls. The last release also runs them:

    echo '["NAME", "URL", VALUE_BYTES]' | PYTHON -I compared_programs.py

For each line, it prints what the program and a watch of the keyspace have seen, or the first error, as JSON.
Add a program for each new shortcut or limit, with only the calls that the last release has.
"""

import asyncio
import inspect
import json
import os
import random
import socket
import ssl
import subprocess
import sys
import traceback
import zlib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import redis.asyncio

from shardkv import Admin, AsyncClient, Client, ConditionFailed, InvalidNumber, Table, UniqueViolation
from shardkv.importing import import_files

CALLERS = 12
ROUNDS = 6
MIB = 1 << 20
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
        count = min(12_000, 24_000_000 // value_bytes)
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

    def redis(self):
        """It uses the keyspace `default`, and hides no error by a retry."""
        url = urlsplit(self.url)
        login = {"username": url.username, "password": unquote(url.password)}
        tls = {"ssl": True, "ssl_ca_certs": parse_qs(url.query)["ca_file"][0]}
        patience = {"retry": None, "socket_timeout": 120, "socket_connect_timeout": 120}
        return redis.asyncio.Redis(host=url.hostname, port=url.port, **login, **tls, **patience)

    @contextmanager
    def redis_socket(self):
        """Yield a function that sends bytes, and a file with the replies."""
        url = urlsplit(self.url)
        context = ssl.create_default_context(cafile=parse_qs(url.query)["ca_file"][0])
        plain = socket.create_connection((url.hostname, url.port), timeout=120)
        with context.wrap_socket(plain, server_hostname=url.hostname) as peer, peer.makefile("rb") as replies:
            peer.sendall(f"AUTH {url.username} {unquote(url.password)}\r\n".encode())
            assert replies.readline() == b"+OK\r\n"
            yield peer.sendall, replies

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

        async with self.redis() as db:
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
        accept = ["--last-wins"] * ("last_wins" in inspect.signature(import_files).parameters)
        counts = json.loads(await asyncio.to_thread(run, "import", "-", "--json", *accept, text=text))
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

    async def bursts(self):
        """More calls at once than a server starts in one turn."""
        keys = [b"burst:%05d" % number for number in range(2500)]
        seen = []
        for db in self.clients:
            await asyncio.gather(*(db.put(key, key * 10) for key in keys))
            seen.append(checksum([*zip(keys, await asyncio.gather(*map(db.get, keys)), strict=True)]))
        return seen

    async def scan_bursts(self):
        async def scan(number):
            return checksum([row async for row in self.clients[number % 2].scan(f"burst:{number:05}", limit=20)])

        return await asyncio.gather(*map(scan, range(400)))

    async def transaction_bursts(self):
        async def copy(tx, number):
            tx.put(f"w:copy:{number}", await tx.get(f"burst:{number:05}"))

        await asyncio.gather(*(self.clients[number % 2].transact(copy, number) for number in range(300)))

    async def connection_bursts(self):
        def get(number):
            with Client(self.url, timeout=120) as db:
                return db.get(f"burst:{number:05}").decode()

        with ThreadPoolExecutor(12) as pool:
            return await asyncio.to_thread(list, pool.map(get, range(12)))

    async def hot_keys(self):
        async def add_one(tx):
            tx.put("w:hot", str(int(await tx.get("w:hot")) + 1))

        await self.db.put_many({"hot": "0", "w:hot": "0"})
        counts = await asyncio.gather(*(self.clients[number % 2].incr("hot") for number in range(2500)))
        await self.together(lambda db, _: db.transact(add_one), rounds=3)
        return sorted(counts)

    async def redis_pipelines(self):
        async def send(number):
            pipeline = db.pipeline(False)
            for place in range(2000):
                pipeline.set(f"piped:{number}:{place}", place)
            for place in range(2000):
                pipeline.get(f"piped:{number}:{place}")
            for place in range(10):
                pipeline.set(f"w:piped:{number}", place).incr(f"piped:{number}:0").get(f"w:piped:{number}")
            return zlib.crc32(repr(await pipeline.execute()).encode())

        async with self.redis() as db:
            return await asyncio.gather(*map(send, range(4)))

    async def large_writes(self):
        """More bytes at once than a small router takes. The remaining programs read them."""
        sizes = [MIB] * 12 + [4 * MIB] * 2 + [8 * MIB]
        rows = {f"large:{number:02}": random.Random(number).randbytes(size) for number, size in enumerate(sizes)}
        await asyncio.gather(*(self.clients[place == 3].put(*row) for place, row in enumerate(rows.items())))

    async def large_reads(self):
        keys = [b"large:%02d" % number for number in range(15)] * 2
        seen = []
        for db in self.clients:
            seen.append(checksum([*zip(keys, await asyncio.gather(*map(db.get, keys)), strict=True)]))
        return seen

    async def large_batches(self):
        async def read(db, _):
            return checksum((await db.get_many([b"large:%02d" % number for number in range(6)])).items())

        return await self.together(read, rounds=1)

    async def large_scans(self):
        async def scan(db):
            return checksum([row async for row in db.scan(prefix="large:")])

        return await asyncio.gather(*map(scan, self.clients))

    async def slow_peers(self):
        """Readers and senders stop in the middle of large values, while another client needs the memory."""
        half = bytes(MIB)
        with ExitStack() as stack:
            readers = [stack.enter_context(self.redis_socket()) for _ in range(8)]
            senders = [stack.enter_context(self.redis_socket()) for _ in range(2)]
            for send, _ in readers:
                send(b"GET large:14\r\n")
            for send, _ in senders:
                send(b"*3\r\n$3\r\nSET\r\n$4\r\nslow\r\n$%d\r\n%b" % (2 * len(half), half))
            rows = aiter(self.db.scan(prefix="large:"))
            first = await anext(rows)
            for _ in range(4):  # for longer than a server bears with a peer that blocks others
                await self.db.put("quick", await self.db.get("large:00"))
                await asyncio.sleep(1)
            seen = [checksum([first, *[row async for row in rows]])]
            for send, replies in senders:
                send(half + b"\r\n")
                assert replies.readline() == b"+OK\r\n"
            for _, replies in reversed(readers):
                seen.append(zlib.crc32(replies.read(int(replies.readline().removeprefix(b"$")))))
        return seen

    async def run(self, name):
        events = defaultdict(list)
        async with self.clients[0], self.clients[1], self.db.watch(prefix=WATCHED) as watch:
            for _ in range(10):  # a client connects to the nodes in the background, so a first burst would miss them
                await self.clients[1].get_many([f"{first}:absent" for first in "0123456789stuvwxyz"])
            result = await getattr(self, name)()
            watch.catch_up()
            while not watch.is_caught_up:
                for event in await watch.poll():
                    events[event.key.decode()].append([event.kind, zlib.crc32(event.value or b"")])
        return {"result": result, "events": events}


def main():
    for line in sys.stdin:
        name, url, value_bytes = json.loads(line)
        try:
            seen = asyncio.run(Programs(url, value_bytes).run(name))
        except Exception:  # noqa: BLE001 - the other programs still run
            seen = {"error": traceback.format_exc()}
        print(json.dumps(seen), flush=True)


if __name__ == "__main__":
    main()
