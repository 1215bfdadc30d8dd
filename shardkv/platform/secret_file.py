"""`SecretFile`: follows the file with the cluster's secret, so that a change needs no restart.

During a change, the file has the old secret and then the new one, and either gives access.

Invariant: a file that is missing or invalid never replaces the secrets in use.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from shardkv.errors import AuthError
from shardkv.platform.data_directory import read_secrets


@dataclass(unsafe_hash=True)
class SecretFile:
    """Raises AuthError if the file is unusable at the start."""

    path: str

    def __init__(self, path: str | Path) -> None:
        self.path = os.path.join(os.getcwd(), path) if not os.path.isabs(path) else str(path)
        self._loaded = self._signature(), read_secrets(path)
        """One value, because the threads of a client share it."""
        self.problem = ""
        """Why the last call of `current` could not load the changed file."""

    def current(self) -> tuple[bytes, ...]:
        """Return the secrets, the newest last. That costs one `stat` unless the file has changed."""
        signature, problem = self._signature(), ""
        if signature is not None and signature != self._loaded[0]:
            try:
                self._loaded = signature, read_secrets(self.path)
            except AuthError as error:
                problem = str(error)
        self.problem = problem
        return self._loaded[1]

    def _signature(self) -> tuple[int, ...] | None:
        """Return what changes with the file. None: it is missing, or a pipe, which can be read only once."""
        try:
            status = os.stat(self.path)
        except OSError:
            return None
        return (status.st_ino, status.st_size, status.st_ctime_ns) if stat.S_ISREG(status.st_mode) else None


def secret_id(secret: bytes) -> str:
    """Return a name for a secret that does not reveal it."""
    from hashlib import sha256  # it loads OpenSSL

    return sha256(b"id" + secret).hexdigest()[:12]
