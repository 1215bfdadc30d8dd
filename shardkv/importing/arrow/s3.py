"""`ObstoreSystem`: a bucket through the requests of backups, with the few methods that we call on Arrow's."""

import io
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any

import obstore
import pyarrow as pa
from pyarrow import fs
lazy import botocore.exceptions
lazy import botocore.session
lazy from obstore.auth.boto3 import Boto3CredentialProvider

from shardkv.backup.location.format import MissingObject
from shardkv.backup.location.s3 import PART_BYTES
from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.s3_config_files import profile_files
from shardkv.backup.location.s3_requests import Requests
from shardkv.backup.location.s3_settings import KEYS, PROFILES, REGIONS, S3Settings, is_true, read_settings
from shardkv.base.extras import require_extras
from shardkv.errors import InvalidArgument, StorageError
from shardkv.importing.arrow.remote_file import RemoteFile

UPLOAD_TIMEOUT = timedelta(minutes=10)
"""For one part of an upload, which allows a link of 20 KB/s."""
KEYS_TTL = timedelta(minutes=10)
"""botocore returns temporary keys only if they last at least this long."""
_HINT = "Check AWS_PROFILE and the files in ~/.aws, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."


def system_for(bucket: str) -> ObstoreSystem:
    """Return a bucket, which is shared while the AWS_ variables stay the same. Raises InvalidArgument."""
    return _system(bucket, frozenset(item for item in os.environ.items() if item[0].startswith("AWS_")), os.getpid())


@lru_cache(maxsize=4)
def _system(bucket: str, variables: frozenset[tuple[str, str]], pid: int) -> ObstoreSystem:
    """`pid` keeps a forked process from using the connections of its parent."""
    return ObstoreSystem(bucket)


class ObstoreSystem:
    """Paths start with the bucket. Its methods raise FileNotFoundError and InvalidArgument."""

    def __init__(self, bucket: str) -> None:
        self._bucket = bucket
        self._requests = Requests(S3Address(bucket), settings_with_profile(os.environ), lambda progress: None)
        self._store = self._requests.open_store({}, disable_bulk_delete=True)
        self._upload_store = self._requests.open_store({"timeout": UPLOAD_TIMEOUT}, retries=True)

    def _call[T](self, action: str, path: str, call: Callable[[str], T]) -> T:
        name = path.partition("/")[2]
        send = self._requests.once if action == "write" else self._requests.retrying  # an upload retries its parts
        try:
            return send(action, name, partial(call, name))
        except MissingObject as error:
            raise FileNotFoundError(error.message) from None
        except StorageError as error:
            raise InvalidArgument(error.message, hint=error.hint) from error

    def _info(self, found: Any) -> fs.FileInfo:
        path = f"{self._bucket}/{found['path']}"
        return fs.FileInfo(path, fs.FileType.File, size=found["size"], mtime=found["last_modified"])

    def get_file_info(self, wanted: str | fs.FileSelector) -> Any:
        if wanted == self._bucket:
            return fs.FileInfo(wanted, fs.FileType.Directory)
        if not isinstance(wanted, str):
            found = self._call("list", wanted.base_dir, partial(self._list, recursive=wanted.recursive))
            return [each for each in found if each.path != wanted.base_dir]  # without the marker of the prefix
        try:
            return self._info(self._call("read", wanted, self._store.head))
        except FileNotFoundError:
            return fs.FileInfo(wanted, fs.FileType.NotFound)

    def _list(self, prefix: str, *, recursive: bool) -> list[fs.FileInfo]:
        if recursive:
            return [self._info(each) for page in self._store.list(prefix, chunk_size=1000) for each in page]
        found = self._store.list_with_delimiter(prefix)
        folders = [fs.FileInfo(f"{self._bucket}/{name}", fs.FileType.Directory) for name in found["common_prefixes"]]
        return [*map(self._info, found["objects"]), *folders]

    def open_input_file(self, path: str) -> pa.NativeFile:
        return pa.PythonFile(self.open_remote(path), "r")

    def open_remote(self, path: str) -> RemoteFile:
        def read_at(count: int, start: int) -> bytes:
            get = partial(self._requests.store.get_range, start=start, length=count)
            try:
                return bytes(self._call("read", path, get))
            except FileNotFoundError:  # the readers of Parquet would take an OSError for damage
                raise InvalidArgument(f"s3://{path} was deleted while it was read.") from None

        return RemoteFile(read_at, self._call("read", path, self._store.head)["size"])

    def delete_file(self, path: str) -> None:
        self._call("delete", path, self._store.delete)

    @contextmanager
    def uploading(self, path: str) -> Iterator[pa.NativeFile]:
        open_writer = partial(obstore.open_writer, self._upload_store, buffer_size=PART_BYTES, max_concurrency=2)
        writer = self._call("write", path, open_writer)
        yield pa.PythonFile(_UploadSink(lambda data: self._call("write", path, lambda _: writer.write(data))), "w")
        self._call("write", path, lambda _: writer.close())  # not after an error: this is what creates the object


class _UploadSink(io.RawIOBase):
    def __init__(self, send: Callable[[bytes], object]) -> None:
        self._send = send
        self._has_failed = False

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        if not self._has_failed:  # Arrow adds its footer even after an error, and a second error would hide the cause
            self._has_failed = True
            self._send(bytes(data))
            self._has_failed = False
        return len(data)


def settings_with_profile(variables: Mapping[str, str]) -> S3Settings:
    """Return the settings of backups, with the keys of a profile if the variables have none. Raises InvalidArgument."""
    has_profile = any(map(variables.get, PROFILES)) or any(map(os.path.exists, profile_files(variables)))
    if not has_profile or variables.keys() & KEYS or is_true(variables, "AWS_SKIP_SIGNATURE"):
        return read_settings(variables)
    require_extras(["aws"])
    try:
        session = botocore.session.Session()
        for role in ("container-role", "iam-role"):  # obstore asks for these, as it does for backups
            session.get_component("credential_provider").remove(role)
        if session.get_credentials() is None:
            if any(map(variables.get, PROFILES)):
                raise InvalidArgument(f"The AWS profile {session.profile or 'default'} has no keys.", hint=_HINT)
            return read_settings(variables)
        provider = Boto3CredentialProvider(session, ttl=KEYS_TTL)
        keys, profile = provider(), session.get_scoped_config()
    except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError, OSError, ValueError) as error:
        reason = " ".join(str(error).split()).rstrip(".")
        raise InvalidArgument(f"Cannot use the AWS profile: {reason}.", hint=_HINT) from None
    own = dict(zip(KEYS, (keys["access_key_id"], keys["secret_access_key"]), strict=True))
    settings = read_settings({**variables, **own})
    if "region" in profile and not any(map(variables.get, REGIONS)):
        settings.config["region"] = profile["region"]
    return replace(settings, credential_provider=provider)
