"""Load a week of time-ordered events, and query them during the load. Each event expires when it is a week old."""

import argparse
import random
import statistics
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any

from shardkv import Admin, Client

KEEP = timedelta(days=7)
EVENT_BYTES = 500
BATCH_EVENTS = 2000

Event = dict[str, Any]


def key_at(moment: datetime) -> str:
    """Return the start of the keys of this moment. UTC and a fixed width make keys sort by time."""
    return "event:" + moment.astimezone(UTC).isoformat(timespec="microseconds").removesuffix("+00:00")


def key_of(event: Event) -> str:
    """The id keeps events of the same moment apart."""
    return f"{key_at(datetime.fromisoformat(event['at']))}:{event['id']}"


def store(db: Client[Any], events: list[Event], keep: timedelta = KEEP) -> None:
    """Store events in one call. The TTL counts from the time of the event, so a late one does not stay longer."""
    now = datetime.now(UTC)
    keys, values, ttls_s = [], [], []
    for event in events:
        ttl_s = (datetime.fromisoformat(event["at"]) + keep - now).total_seconds()
        if ttl_s > 0:
            keys.append(key_of(event))
            values.append(event)
            ttls_s.append(ttl_s)
    db.batch_put(keys, values, ttl=ttls_s)


def latest(db: Client[Any], count: int = 50) -> list[Event]:
    """Return the newest events, newest first."""
    return [event for _, event in db.scan(prefix="event:", reverse=True, limit=count)]


def between(db: Client[Any], start: datetime, stop: datetime) -> list[Event]:
    """Return the events from `start` up to, but not including, `stop`."""
    return [event for _, event in db.scan(key_at(start), key_at(stop))]


def made_up_events(first_at: datetime, interval: timedelta, count: int) -> Iterator[Event]:
    """Yield events that take about EVENT_BYTES with their keys."""
    for number in range(count):
        at = first_at + number * interval
        yield {"id": number, "at": at.isoformat(), "user": number % 9973, "text": random.randbytes(190).hex()}


def serve(db: Client[Any], first_at: datetime, window: timedelta, is_loaded: threading.Event) -> dict[str, list[float]]:
    """Run both queries ten times a second, as a dashboard would. Returns the seconds that each call took."""
    times_s: dict[str, list[float]] = {"the latest 50": [], "between two times": []}
    while True:
        is_last_round = is_loaded.wait(0.1)
        started = time.perf_counter()
        newest = latest(db)
        if newest:
            times_s["the latest 50"].append(time.perf_counter() - started)
            start = first_at + random.random() * (datetime.fromisoformat(newest[0]["at"]) - first_at)
            started = time.perf_counter()
            between(db, start, start + window)
            times_s["between two times"].append(time.perf_counter() - started)
        if is_last_round:
            return times_s


def load(db: Client[Any], events: Iterator[Event], count: int) -> None:
    loaded = 0
    while batch := list(islice(events, BATCH_EVENTS)):
        store(db, batch)
        loaded += len(batch)
        if loaded % (100 * BATCH_EVENTS) == 0 or loaded == count:
            print(f"Loaded {loaded:,} of {count:,} events.", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=1000, help="size of a week of events (default: 1000)")
    parser.add_argument("--keyspace", default="events", help="created if it does not exist (default: events)")
    options = parser.parse_args()
    if not options.megabytes > 0:
        parser.error("--megabytes must be above 0")
    count = max(1, round(options.megabytes * 1e6 / EVENT_BYTES))
    with Admin() as admin:
        admin.create_keyspace(options.keyspace, partition="range", if_not_exists=True)

    interval = KEEP / count
    first_at = datetime.now(UTC) - KEEP + interval
    is_loaded = threading.Event()
    with Client(keyspace=options.keyspace, codec="json", timeout=30) as db, ThreadPoolExecutor() as threads:
        serving = threads.submit(serve, db, first_at, 100 * interval, is_loaded)
        try:
            load(db, made_up_events(first_at, interval, count), count)
        finally:
            is_loaded.set()
        for query, times_s in serving.result().items():
            median_ms, longest_ms = 1000 * statistics.median(times_s), 1000 * max(times_s)
            print(f"Served {query}: {len(times_s):,} calls, median {median_ms:.1f} ms, longest {longest_ms:.0f} ms.")
        for _, oldest in db.scan(prefix="event:", limit=1):
            age = datetime.now(UTC) - datetime.fromisoformat(oldest["at"])
            print(f"Keeping {db.count(prefix='event:'):,} events. The oldest has the id {oldest['id']}, age {age}.")


if __name__ == "__main__":
    main()
