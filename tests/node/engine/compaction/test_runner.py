"""The worker process: does jobs, dies with its parent, and may be killed at any time at the cost of a retry."""

import os
import queue
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec
import psutil
import pytest

from shardkv.errors import Corruption, StorageError
from shardkv_node.engine.compaction.job import CompactionInput, CompactionJob, DedupeMergeJob, FlushJob, SegmentSpan
from shardkv_node.engine.compaction.runner import JobRunner
from shardkv_node.engine.compaction.worker import WorkerLock
from shardkv_node.engine.compaction.worker_process import WorkerProcess, worker_command
from shardkv_node.engine.compaction.worker_protocol import (
    Outcome,
    decode_job,
    decode_reply,
    encode_job,
    encode_reply,
    write_message,
)
from shardkv_node.engine.files.vfs import OsVfs
from shardkv_node.engine.log.entries import RowsEntry
from shardkv_node.engine.log.writer import LogWriter
from shardkv_node.engine.rows.columns import PUT
from shardkv_node.engine.tables.meta import JobResult
from tests.node.engine.table_builders import open_table, options, read_all, write_table
from tests.worlds.waiting import until

CRASH_ONCE = """
import os, sys
marker = sys.argv[1]
if not os.path.exists(marker):
    open(marker, "w").close()
    sys.stdin.buffer.read(4)
    open(os.path.join(sys.argv[2], "000007-0badcafe.sst"), "w").close()
    os.kill(os.getpid(), 9)
from shardkv_node.engine.compaction.worker import main
main()
"""
ALWAYS_DIES = "import os, sys; sys.stdin.buffer.read(4); os.kill(os.getpid(), 9)"
ROWS = 20_000
"""Of a compaction that takes a while."""
NEVER_ANSWERS = "import sys; sys.stdin.buffer.read()"


class Owner:
    """The owner of a store: runs what is posted to it, when it waits."""

    def __init__(self) -> None:
        self.posted: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.outcomes: list[Outcome] = []

    def wait(self, n: int = 1) -> list[Outcome]:
        while len(self.outcomes) < n:
            self.posted.get(timeout=30)()
        return self.outcomes


@contextmanager
def running(
    owner: Owner, command: tuple[str, ...] | None = None, *, idle_s: float = 60, inline: bool = False
) -> Iterator[JobRunner]:
    runner = JobRunner(
        owner.posted.put,
        inline=inline,
        command=command or worker_command(),
        retry_pause_s=0.01,
        idle_s=idle_s,
    )
    try:
        yield runner
    finally:
        runner.close()


def some_job(tmp_path: Path, *, rows: int = 100) -> CompactionJob:
    path = str(tmp_path / "000001-00000000.sst")
    meta = write_table(OsVfs(), path, {b"%06d" % n: b"v" for n in range(rows)})
    (tmp_path / "out").mkdir()
    return CompactionJob(
        job_id="0badcafe",
        output_directory=str(tmp_path / "out"),
        file_number=7,
        tablet=1,
        runs=[[CompactionInput(path, meta)]],
        drop_tombstones=True,
        options=options(),
    )


def check_result(tmp_path: Path, outcome: Outcome) -> JobResult:
    assert isinstance(outcome, JobResult), outcome
    (meta,) = outcome.tables[1]
    assert os.listdir(tmp_path / "out") == [meta.file_name]
    table = open_table(OsVfs(), str(tmp_path / "out" / meta.file_name), meta)
    assert len(read_all(table)) == 100
    table.close()
    return outcome


@pytest.mark.new_interpreters
def test_a_worker_does_jobs_and_ends_with_the_runner(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner) as runner:
        assert runner.worker_pids == [], "nothing is started before there is work"
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        result = check_result(tmp_path, owner.wait()[0])
        assert result.tables[1][0].file_name == "000007-0badcafe.sst"
        (pid,) = runner.worker_pids
        assert not runner.is_working, "its worker is idle"
        assert psutil.Process(pid).nice() > psutil.Process().nice()
    assert not psutil.pid_exists(pid)
    assert owner.posted.empty()


def test_a_worker_that_is_told_what_it_does_not_know_ends_instead_of_standing_there() -> None:
    process = subprocess.Popen(worker_command(), stdin=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdin is not None and process.stderr is not None
    try:
        write_message(process.stdin, msgspec.msgpack.encode(["a job of another release"]))
        assert process.wait(30) == 1
        assert b"does not understand its store" in process.stderr.read()
    finally:
        process.kill()
        process.wait()
        process.stdin.close()
        process.stderr.close()


def test_without_workers_jobs_run_inline(tmp_path: Path) -> None:
    outcomes: list[Outcome] = []
    runner = JobRunner(lambda call: call(), inline=True)
    runner.submit(some_job(tmp_path), outcomes.append)
    check_result(tmp_path, outcomes[0])
    runner.close()


def test_a_flush_never_waits_behind_a_compaction(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner) as runner:
        slow = msgspec.structs.replace(some_job(tmp_path, rows=ROWS), bytes_per_s=1)
        runner.submit(slow, owner.outcomes.append)
        empty = FlushJob(
            job_id="0badcafe",
            output_directory=str(tmp_path / "out"),
            file_number=1,
            segments=[],
            tablets={},
            options=options(),
        )
        runner.submit(empty, owner.outcomes.append)
        assert owner.wait() == [JobResult({})]
        until(lambda: len(runner.worker_pids) == 2)


def test_a_flush_in_the_middle_of_a_compaction_leaves_both_whole(tmp_path: Path) -> None:
    owner = Owner()
    log = LogWriter.create(OsVfs(), str(tmp_path / "log"), store_id=bytes(16), number=1)
    log.append([RowsEntry(9, 1, [b"k"], PUT, 0, [b"v"])], 1)
    log.close()
    compaction = some_job(tmp_path, rows=ROWS)
    size = compaction.runs[0][0].meta.size
    compaction = msgspec.structs.replace(compaction, bytes_per_s=2 * size)
    flush = FlushJob(
        job_id="12345678",
        output_directory=str(tmp_path / "out"),
        file_number=1,
        segments=[SegmentSpan(log.path)],
        tablets={9: (0, 1)},
        options=options(),
    )
    with running(owner) as runner:
        runner.submit(compaction, owner.outcomes.append)
        until(lambda: bool(os.listdir(tmp_path / "out")))
        runner.submit(flush, owner.outcomes.append)
        first, second = owner.wait(2)
    assert isinstance(first, JobResult) and isinstance(second, JobResult)
    tables = first.tables | second.tables  # on a busy machine, either may end first
    assert (tables[9][0].count, tables[1][0].count) == (1, ROWS)
    for meta in (tables[9][0], tables[1][0]):
        open_table(OsVfs(), str(tmp_path / "out" / meta.file_name), meta).verify()


def test_a_compaction_keeps_to_its_rate(tmp_path: Path) -> None:
    job = some_job(tmp_path, rows=30_000)
    size = job.runs[0][0].meta.size
    owner = Owner()
    with running(owner) as runner:
        runner.submit(msgspec.structs.replace(job, bytes_per_s=2 * size), owner.outcomes.append)
        started = time.monotonic()
        assert isinstance(owner.wait()[0], JobResult)
        assert time.monotonic() - started > 0.35


def test_a_worker_killed_in_the_middle_costs_a_retry(tmp_path: Path) -> None:
    owner = Owner()
    command = (sys.executable, "-c", CRASH_ONCE, str(tmp_path / "marker"), str(tmp_path / "out"))
    with running(owner, command) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        result = check_result(tmp_path, owner.wait()[0])
    assert (tmp_path / "marker").exists()
    assert not result.tables[1][0].file_name.endswith("-0badcafe.sst"), "the retry has names of its own"


def test_a_worker_killed_between_jobs_is_replaced(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        owner.wait()
        (pid,) = runner.worker_pids
        os.kill(pid, signal.SIGKILL)
        os.unlink(next((tmp_path / "out").iterdir()))
        (tmp_path / "out").rmdir()
        (tmp_path / "again").mkdir()
        runner.submit(some_job(tmp_path / "again"), owner.outcomes.append)
        check_result(tmp_path / "again", owner.wait(2)[1])


def test_a_worker_that_always_dies_is_an_error_in_the_end(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner, (sys.executable, "-c", ALWAYS_DIES)) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        outcome = owner.wait()[0]
    assert isinstance(outcome, StorageError)
    assert "failed 3 times" in str(outcome) and "signal 9" in str(outcome)


@pytest.mark.parametrize("program", ["/no/such/program", "false"])
def test_without_a_worker_the_job_is_done_here(tmp_path: Path, program: str, caplog: pytest.LogCaptureFixture) -> None:
    owner = Owner()
    with running(owner, (program,)) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        check_result(tmp_path, owner.wait()[0])
    assert "no_storage_worker" in caplog.text


@pytest.mark.parametrize("inline", [False, True])
def test_a_job_that_no_message_can_hold_is_an_error_and_the_next_one_is_done(tmp_path: Path, inline: bool) -> None:
    owner = Owner()
    job = some_job(tmp_path)
    with running(owner, inline=inline) as runner:
        huge = msgspec.structs.replace(job, options=msgspec.structs.replace(job.options, filter_bits_per_key=1 << 64))
        runner.submit(huge, owner.outcomes.append)
        assert isinstance(owner.wait()[0], StorageError)
        runner.submit(job, owner.outcomes.append)
        check_result(tmp_path, owner.wait(2)[1])


def test_a_thread_that_cannot_be_started_is_an_error_and_the_next_job_is_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = threading.Thread.start

    def refused(thread: threading.Thread) -> None:
        if thread.name == "shardkv-worker-feed":
            raise RuntimeError("can't start new thread")
        start(thread)

    owner = Owner()
    with running(owner) as runner:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", refused)
            runner.submit(some_job(tmp_path), owner.outcomes.append)
            outcome = owner.wait()[0]
        assert isinstance(outcome, StorageError) and "can't start new thread" in str(outcome)
        (tmp_path / "again").mkdir()
        runner.submit(some_job(tmp_path / "again"), owner.outcomes.append)
        check_result(tmp_path / "again", owner.wait(2)[1])


def test_a_job_without_memory_says_so_and_what_to_do() -> None:
    outcome = decode_reply(encode_reply(MemoryError()))
    assert isinstance(outcome, StorageError)
    assert "MemoryError" in outcome.message and "memtable_bytes_max" in outcome.hint


def test_the_error_of_a_job_is_not_retried(tmp_path: Path) -> None:
    owner = Owner()
    job = some_job(tmp_path)
    path = job.runs[0][0].path
    data = bytearray(Path(path).read_bytes())
    data[9] ^= 1
    Path(path).write_bytes(data)
    with running(owner) as runner:
        runner.submit(job, owner.outcomes.append)
        outcome = owner.wait()[0]
        assert len(runner.worker_pids) == 1
    assert isinstance(outcome, Corruption)
    assert outcome.detail["path"] == path
    assert os.listdir(tmp_path / "out") == []


def test_close_does_not_wait_for_a_job(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner, (sys.executable, "-c", NEVER_ANSWERS)) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        runner.submit(some_job(tmp_path / "out"), owner.outcomes.append)
        until(lambda: bool(runner.worker_pids))
        (pid,) = runner.worker_pids
        assert runner.is_working
        started = time.monotonic()
        runner.close()
        assert time.monotonic() - started < 20, "the job never ends"
    assert not psutil.pid_exists(pid)
    assert owner.posted.empty(), "after close nobody is called"


def test_an_idle_worker_is_ended_and_comes_back(tmp_path: Path) -> None:
    owner = Owner()
    with running(owner, idle_s=0.05) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        owner.wait()
        until(lambda: runner.worker_pids == [])
        (tmp_path / "again").mkdir()
        runner.submit(some_job(tmp_path / "again"), owner.outcomes.append)
        check_result(tmp_path / "again", owner.wait(2)[1])


def test_a_worker_shares_our_session_but_not_the_signals_of_our_terminal() -> None:
    """Its niceness counts only within a session."""
    worker = WorkerProcess(worker_command())
    try:
        assert os.getsid(worker.pid) == os.getsid(0) and os.getpgid(worker.pid) != os.getpgid(0)
    finally:
        worker.stop()


def test_a_worker_dies_with_a_parent_that_was_killed(tmp_path: Path) -> None:
    script = tmp_path / "parent.py"
    script.write_text(
        "import subprocess, sys\n"
        "from shardkv_node.engine.compaction.worker_process import worker_command\n"
        "p = subprocess.Popen(worker_command(), stdin=subprocess.PIPE, stdout=subprocess.PIPE,"
        " start_new_session=True)\n"
        "print(p.pid, flush=True)\n"
        "sys.stdin.read()\n"
    )
    parent = subprocess.Popen([sys.executable, str(script)], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert parent.stdout is not None and parent.stdin is not None
    worker = psutil.Process(int(parent.stdout.readline()))
    assert worker.is_running()
    parent.kill()
    parent.wait()
    parent.stdin.close()
    parent.stdout.close()
    until(lambda: not worker.is_running() or worker.status() == psutil.STATUS_ZOMBIE)


def test_a_worker_inherits_no_lock(tmp_path: Path) -> None:
    vfs, owner = OsVfs(), Owner()
    lock = vfs.lock(str(tmp_path / "LOCK"))
    with running(owner) as runner:
        runner.submit(some_job(tmp_path), owner.outcomes.append)
        owner.wait()
        assert runner.worker_pids
        lock.release()
        vfs.lock(str(tmp_path / "LOCK")).release()


def test_the_worker_imports_little() -> None:
    """A worker is started per node: what it imports is memory and start-up time of each."""
    code = (
        "import sys, shardkv_node.engine.compaction.worker;"
        "print([m for m in ('asyncio', 'uvloop', 'msgpack', 'click', 'sortedcontainers', 'shardkv_node.engine.store', "
        "'subprocess', 'dataclasses', 'inspect', 'hashlib') if sys.modules.get(m)])"
    )
    answer = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert answer.stdout.strip() == "[]"


def test_jobs_and_answers_survive_the_pipe(tmp_path: Path) -> None:
    job = some_job(tmp_path)
    assert decode_job(encode_job(job)) == job
    result = JobResult({5: [job.runs[0][0].meta]})
    assert decode_reply(encode_reply(result)) == result
    bug = decode_reply(encode_reply(ZeroDivisionError("oops")))
    assert type(bug) is StorageError and "ZeroDivisionError: oops" in str(bug)


@pytest.mark.parametrize(
    ("kind", "own_fields"),
    [
        (FlushJob, "segments tablets"),
        (CompactionJob, "tablet runs drop_tombstones start stop split sides"),
        (DedupeMergeJob, "tablet left right looked_up boundary"),
    ],
)
def test_jobs_begin_with_the_fields_that_a_store_of_0_5_0_sends(kind: type[msgspec.Struct], own_fields: str) -> None:
    """After an installation, a running store starts workers of the new release."""
    sent = f"job_id output_directory file_number options now_ms bytes_per_s {own_fields}".split()
    fields = msgspec.structs.fields(kind)
    assert [field.name for field in fields[: len(sent)]] == sent
    assert not any(field.required for field in fields[len(sent) :])


@pytest.mark.parametrize("times", [2])
def test_close_may_be_called_again(times: int) -> None:
    runner = JobRunner(lambda call: call())
    for _turn in range(times):
        runner.close()


def test_a_job_waits_for_its_turn_and_gets_the_next_one(tmp_path: Path) -> None:
    owner, job = Owner(), msgspec.structs.replace(some_job(tmp_path), takes_turns=True)
    waiter = re.compile(rf"-> FLOCK .*:{os.stat(job.output_directory).st_ino} ")
    with running(owner) as runner, closing(WorkerLock(job.output_directory)) as turn:
        turn.take()
        runner.submit(job, owner.outcomes.append)
        until(lambda: waiter.search(Path("/proc/locks").read_text()))
        assert not os.listdir(job.output_directory)
        turn.end()
        turn.take()
        assert os.listdir(job.output_directory)
        turn.end()
        check_result(tmp_path, owner.wait()[0])
