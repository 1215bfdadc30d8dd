"""`SecretFile`: follows the file with the cluster's secret, so that a change needs no restart.

During a change, the file has the old secret and then the new one, and either gives access.

Invariants: a file that is missing or invalid never replaces the secrets in use. Neither does one that suddenly has
only another secret. That is added until the next start, since the other machines may still have only the old one.
"""

import os
import stat
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple
lazy from hashlib import sha256  # it loads OpenSSL

from shardkv.base.data_directory import read_secrets
from shardkv.errors import AuthError


class _LoadedSecrets(NamedTuple):
    signature: tuple[int, ...] | None
    in_file: tuple[bytes, ...]
    in_use: tuple[bytes, ...]

    def in_use_with(self, in_file: tuple[bytes, ...]) -> tuple[bytes, ...]:
        """Return the secrets that are valid once the file has these."""
        if in_file == self.in_file:  # as after a `chmod`
            return self.in_use
        if len(in_file) == 1 and in_file[0] not in self.in_use:
            return self.in_use[0], in_file[0]
        return in_file


@dataclass(unsafe_hash=True)
class SecretFile:
    """Raises AuthError if the file is unusable at the start."""

    path: str

    def __init__(self, path: str | Path) -> None:
        self.path = os.path.join(os.getcwd(), path) if not os.path.isabs(path) else str(path)
        signature, secrets = self._signature(), read_secrets(path)
        self._loaded = _LoadedSecrets(signature, secrets, secrets)
        """One value, because the threads of a client share it."""
        self.problem = ""
        """Why the last call of `current` has returned other secrets than the file has."""

    def current(self) -> tuple[bytes, ...]:
        """Return the secrets, the newest last. That costs one `stat` unless the file has changed."""
        loaded, signature, problem = self._loaded, self._signature(), ""
        if signature is not None and signature != loaded.signature:
            try:
                in_file = read_secrets(self.path)
                self._loaded = loaded = _LoadedSecrets(signature, in_file, loaded.in_use_with(in_file))
            except AuthError as error:
                problem = str(error)
        if not problem and loaded.in_use != loaded.in_file:
            problem = f"{self.path} was replaced. Restart the processes once every machine has the new file."
        self.problem = problem
        return loaded.in_use

    def _signature(self) -> tuple[int, ...] | None:
        """Return what changes with the file. None: it is missing, or a pipe, which can be read only once."""
        try:
            status = os.stat(self.path)
        except OSError:
            return None
        return (status.st_ino, status.st_size, status.st_ctime_ns) if stat.S_ISREG(status.st_mode) else None


def secret_id(secret: bytes) -> str:
    """Return a name for a secret that does not reveal it."""
    return sha256(b"id" + secret).hexdigest()[:12]
