"""Jobs and descriptions of tables, made by hand."""

from shardkv_node.engine.compaction.job import FlushJob, SegmentSpan
from shardkv_node.engine.compaction.picker import CompactionTask
from shardkv_node.engine.tables.meta import TableMeta
from tests.node.engine.crash_vfs import CrashVfs
from tests.node.engine.table_builders import options

TABLES = "/tables"
MIB = 1024 * 1024
UNFINISHED = CompactionTask(2, 3, [], bottommost=True, stop=b"m")


def new_vfs() -> CrashVfs:
    vfs = CrashVfs()
    vfs.make_dirs(TABLES)
    return vfs


def flush_job(segments: list[SegmentSpan], tablets: dict[int, tuple[int, int]], **changes: int) -> FlushJob:
    return FlushJob(
        job_id="00000000",
        output_directory=TABLES,
        file_number=1,
        segments=segments,
        tablets=tablets,
        options=options(**changes),
    )


def table(name: str, first: str, last: str, *, size: int = MIB, tombstones: int = 0) -> TableMeta:
    return TableMeta(name, size, 0, 1, first.encode(), last.encode(), 1, 9, 10 * size // MIB or 1, tombstones, 0, size)
