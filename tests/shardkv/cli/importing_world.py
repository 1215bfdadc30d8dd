"""Input files, and `shardkv import` against a keyspace of a real cluster."""

import json
import os
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from shardkv.cli.main import main


def write(path, data, **options):
    """Write text, bytes, or columns as Parquet."""
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(data, str | bytes):
        path.write_bytes(os.fsencode(data))
    else:
        pq.write_table(pa.table(data), path, **options)
    return str(path)


class Importer:
    def __init__(self, cluster, db, capsys):
        self.cluster = cluster
        self.db = db
        self.command = ["import"]
        self.messages = ""
        self._capsys = capsys

    def _run(self, *words):
        where = ["--router", self.cluster.address, "--keyspace", self.db.keyspace]
        code = main([*where, *self.command, "--json", "--timeout", "60", *map(str, words)])
        out, self.messages = self._capsys.readouterr()
        return code, out

    def __call__(self, *words):
        code, out = self._run(*words)
        assert code == 0, self.messages
        return json.loads(out)

    def refused(self, *words):
        code, out = self._run(*words)
        assert code == 2 and "imported" not in json.loads(out or "{}"), self.messages
        return self.messages

    def rows(self):
        return {key.decode(): json.loads(value) for key, value in self.db.scan()}
