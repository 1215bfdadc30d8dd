"""Tries what backups need of an S3 server, with one small object. Servers that call themselves compatible lack some."""

import os
from collections.abc import Callable, Iterator
from contextlib import suppress

from shardkv.backup.location.format import READERS
from shardkv.backup.location.objects import Outage
from shardkv.backup.location.s3_requests import Conflict, Requests
from shardkv.errors import StorageError

CONTENTS = b"This object tries the server."
RANGE = slice(5, 11)
DELETE_PATIENCE_S = 5.0
"""MinIO closes the connection after it has refused a put."""


def try_server(requests: Requests, sizes: Callable[[str], dict[str, int]]) -> list[str]:
    """Return warnings. Raises StorageError if a backup could not be stored, or read back. `sizes`: of its `Bucket`."""
    name = _new_name()
    requests.retrying("write", name, lambda: requests.store.put(name, CONTENTS))
    try:
        _try_range(requests, name)
        warnings = [*_try_listing(requests, name, sizes), *_try_conditions(requests, name)]
    finally:
        undeleted = [*_try_delete(requests, name)]
    return [f"The server of {requests.location} {warning}" for warning in (*warnings, *undeleted)]


def keeps_versions(requests: Requests) -> bool:
    """Return whether an object can still be read after it was replaced. Garage names versions, but keeps none."""
    name, store = _new_name(), requests.store
    try:
        version = requests.retrying("write", name, lambda: store.put(name, CONTENTS))["version"] or ""
        requests.retrying("write", name, lambda: store.put(name, b""))
        return (
            requests.retrying("read", name, lambda: store.get(name, options={"version": version}).bytes()) == CONTENTS
        )
    except StorageError:  # the keys may not read versions, so the version in each answer is the only sign
        return True
    finally:
        with suppress(StorageError):
            requests.delete([name], patience_s=DELETE_PATIENCE_S)


def _new_name() -> str:
    """`prune` deletes such an object if its command is killed."""
    return f"{READERS}/clock.{os.urandom(8).hex()}"


def _try_range(requests: Requests, name: str) -> None:
    def get() -> bytes:
        return bytes(requests.store.get_range(name, start=RANGE.start, end=RANGE.stop))

    try:
        problem = "" if requests.retrying("read", name, get) == CONTENTS[RANGE] else "It has returned other bytes."
    except Outage:
        raise
    except StorageError as error:
        problem = error.message
    if problem:
        raise StorageError(
            f"A backup in {requests.location} could not be read back, since a ranged read has failed. {problem}",
            hint="Check that the keys may read. Otherwise use another server: docs/backup-rules.md lists tested ones.",
        )


def _try_listing(requests: Requests, name: str, sizes: Callable[[str], dict[str, int]]) -> Iterator[str]:
    if sizes(READERS).get(name) != len(CONTENTS):
        yield "does not list a new object at once. Commands may then report the files of a new backup as missing."


def _try_conditions(requests: Requests, name: str) -> Iterator[str]:
    """Yield a problem unless the server refuses two puts whose conditions do not hold."""
    store = requests.store
    for put in (
        lambda: store.put(name, CONTENTS, mode="create"),
        lambda: store.put(name, CONTENTS, mode={"e_tag": f'"{"0" * 32}"'}),
    ):
        try:
            requests.retrying("write", name, put)
        except Conflict:
            continue
        except Outage:
            raise
        except StorageError as error:
            yield f"refuses conditional puts, which the locks need. {error.message}"
        else:
            yield (
                "ignores conditional puts. Two commands that start at the same time can both take a lock, until one of "
                "them notices that and fails. Do not start `create` and `prune` at the same time."
            )
        return


def _try_delete(requests: Requests, name: str) -> Iterator[str]:
    try:
        requests.delete([name], patience_s=DELETE_PATIENCE_S)
    except StorageError as error:
        yield f"refuses a delete, so `prune` cannot work, and locks stay until they expire. {error.message}"
