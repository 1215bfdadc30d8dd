"""Cleans up after a load that has failed, and says how to continue.

Invariant: a failed load drops its staging keyspace, or says that it could not. Only an interrupted load that can be
resumed keeps it, with the uploads.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from shardkv.backup.restoring.failure_hints import how_to_continue, how_to_free
from shardkv.backup.restoring.staging import DROP_WAIT_S
from shardkv.control.commands.restore import stagings
from shardkv.errors import ShardKVError, StorageError
from shardkv.topology.remedies import Advice, advice_of, advised
from shardkv_node.bulk.build import Build
lazy from shardkv.admin import Admin


@contextmanager
def naming_the_disk(build: Build) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        hint = "It needs room for about four times the compressed rows; --build-dir chooses its place."
        raise StorageError(f"Cannot build in {build.directory}: {error.strerror or error}.", hint=hint) from error


@contextmanager
def way_out(admin: Admin, build: Build, *, can_resume: bool) -> Iterator[None]:
    """After a failure, say how to continue, or delete a build that cannot be continued."""
    start_over = f"To start over, delete {build.directory}."
    resuming = f"To continue, run the same command with --resume. {start_over}"
    try:
        yield
    except ShardKVError as error:
        can_resume = can_resume and not error.detail.get("start_over")
        for name in _drop_stagings(admin, build):
            _omit_advice_on(name, error)
        way = start_over if error.detail.get("other_load") else resuming
        error.hint = f"{_reworded(error.hint, build)} {way if can_resume else ''}".strip()
        raise
    except Exception:  # as from the caller's `on_progress`
        _drop_stagings(admin, build)
        raise
    except KeyboardInterrupt:
        if not can_resume:
            _drop_stagings(admin, build)
        raise KeyboardInterrupt(f"{resuming if can_resume else ''} {_what_remains(admin, build)}".strip()) from None
    else:
        can_resume = True  # the caller deletes it, and reports if that fails
    finally:
        if not can_resume:
            with suppress(OSError):
                build.delete()


def _stagings_of(admin: Admin, build: Build) -> list[str]:
    """Return the keyspaces that this build is filling. Once a swap has begun, the controller finishes it."""
    if not build.is_finished():
        return []
    return [
        keyspace.name
        for keyspace, restoring in stagings(admin._for_backup(0, None).topology())
        if restoring.phase == "loading" and restoring.source.startswith(f"{build.origin}/")
    ]


def _drop_stagings(admin: Admin, build: Build) -> set[str]:
    """Return the names of those that are known to be gone. The restore's error names the others."""
    with suppress(ShardKVError, OSError):
        if names := _stagings_of(admin, build):
            for name in names:
                with suppress(ShardKVError):  # an absent node deletes its part when it returns
                    admin.drop_keyspace(name, timeout=DROP_WAIT_S)
            return set(names).difference(_stagings_of(admin, build))
    return set()


def _what_remains(admin: Admin, build: Build) -> str:
    try:
        names = _stagings_of(admin, build)
    except ShardKVError:
        return "A temporary keyspace may remain; see `shardkv keyspace list`."
    return f"The cluster keeps the upload. {how_to_free(names).text}" if names else ""


def _omit_advice_on(staging: str, error: ShardKVError) -> None:
    sentences = [each for each in re.split(r"(?<=\.) ", error.hint) if staging not in each]
    steps = [step for step in advice_of(error).steps if step.keyspace != staging]
    advised(error, Advice(" ".join(sentences), steps))


def _reworded(hint: str, build: Build) -> str:
    """The restore's own advice is for the command `backup restore`."""
    hint = hint.replace(how_to_continue(f"--id {build.backup_id}"), "").strip()
    hint = hint.replace("your `backup restore` command", "the load")
    return hint.replace("restore under another name with --keyspace and --as", "load into a new --keyspace")
