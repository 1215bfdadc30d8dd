"""A merge that is easy to trust. Its rows go through `TableOutput.add`, which shares no code with the kernel."""

from shardkv.topology.tokens import hash_token
from shardkv_node.engine.compaction import compaction, flush
from shardkv_node.engine.rows.columns import DELETE, Columns, pack_u64
from shardkv_node.engine.tables.open_files import OpenFiles


def use_the_model(monkeypatch):
    monkeypatch.setattr(flush, "write_newest", _flush)
    monkeypatch.setattr(compaction, "_merge", _compact)


def _rows_of(parts):
    for part in parts:
        rows = Columns(part.keys, part.kinds, part.versions, part.expiries, part.values)
        for n, key in enumerate(rows.keys):
            yield key, (rows.kind(n), rows.version(n), rows.expiry(n), rows.values[n])


def _write(output, tablet, newest, now_ms, *, drop_tombstones=False):
    for key, (kind, version, expiry, value) in sorted(newest.items()):
        if 0 < expiry <= now_ms:
            kind, expiry, value = DELETE, 0, b""
        if kind != DELETE or not drop_tombstones:
            output.add(tablet, Columns([key], bytes([kind]), pack_u64([version]), pack_u64([expiry]), [value]))
    output.end_tables()


def _flush(output, tablet, entries, now_ms):
    _write(output, tablet, dict(_rows_of(entries)), now_ms)


def _compact(vfs, job, output, pause):
    tablets = {job.tablet: {}} | ({job.split[1]: {}} if job.split else {})
    with OpenFiles(vfs) as files:
        for place, run in enumerate(compaction.open_runs(vfs, job.runs, files)):
            for key, row in _rows_of(run.chunks(job.start, job.stop)):
                if job.sides is None or (hash_token(key) >= job.sides[0]) == job.sides[1][place]:
                    tablets[job.split[1] if job.split and hash_token(key) >= job.split[0] else job.tablet][key] = row
    for tablet, newest in tablets.items():
        _write(output, tablet, newest, job.now_ms, drop_tombstones=job.drop_tombstones)
