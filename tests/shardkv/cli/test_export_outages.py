"""An export continues after an outage, by default at the same moment."""

import json
from dataclasses import dataclass

import pytest

from shardkv import Client, ShardUnavailable, Table
from shardkv.client.core.calls import PageCall


@dataclass
class Note:
    id: int
    text: str


NOTES = Table("notes", Note, key="id")


@pytest.mark.parametrize("options", [[], ["--no-snapshot"]])
@pytest.mark.parametrize("command", [["export"], ["table", "export", "notes"]])
def test_an_export_waits_and_continues_at_the_next_row(shared_cluster, run, monkeypatch, command, options):
    url = f"shardkv://{shared_cluster.address}/{shared_cluster.new_keyspace(shards=1)}"
    run_one, pages = Client._run_one, []

    def fail_after_a_page(client, call, timeout):
        if isinstance(call, PageCall) and call.scan.with_ttls:
            pages.append(call)
            if len(pages) in (2, 3):
                db.table(NOTES).delete(19)
                raise ShardUnavailable("A node is down.")
        run_one(client, call, timeout)

    with Client(url, timeout=60) as db:
        db.table(NOTES).put_many([Note(id, "x" * 10_000) for id in range(20)])
        monkeypatch.setattr(Client, "_run_one", fail_after_a_page)
        monkeypatch.setattr("shardkv.base.outages.PAUSE_MAX_S", 0)
        words = [*command, "-", *options, "--router", url, "--timeout", "60"]
        done = run(*words)
        lines = [json.loads(line) for line in done.out.splitlines() if b"x" * 100 in line]
        ids = [(json.loads(line["value"]) if "value" in line else line)["id"] for line in lines]
        assert ids == [*range(19 if options else 20)]
        assert done.err.count("A node is down. Retrying for up to 120 s.") == 1
        pages.clear()
        monkeypatch.setattr("shardkv.client.blocking.client_partitions.PATIENCE_S", 0)
        assert run(*words).code != 0
