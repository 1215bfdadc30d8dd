"""Creates and checks the hashes of tokens and passwords.

A token has 256 random bits, so one SHA-256 protects it, and a login costs next to nothing. A password can be guessed,
so it gets scrypt. The parameters are part of the stored format: others need a new `kind`.
"""

import os
import re
from collections.abc import Sequence
lazy import hashlib  # it loads OpenSSL
lazy import hmac

from shardkv.topology.users import Credential

SALT_BYTES = 16
_TOKEN = re.compile(rb"skv_[0-9a-f]{64}")


def new_token() -> str:
    return f"skv_{os.urandom(32).hex()}"


def is_token(password: bytes) -> bool:
    return _TOKEN.fullmatch(password) is not None


def new_credential(password: bytes) -> Credential:
    """Hash a token or password for storage."""
    if is_token(password):
        return Credential("token", _digest(password, b""))
    salt = os.urandom(SALT_BYTES)
    return Credential("password", _digest(password, salt), salt)


def find_credential(password: bytes, credentials: Sequence[Credential]) -> Credential | None:
    """Return the credential that matches. Without any, this takes as long as with one."""
    kind = "token" if is_token(password) else "password"
    for credential in [one for one in credentials if one.kind == kind] or [Credential(kind, b"", bytes(SALT_BYTES))]:
        if hmac.compare_digest(_digest(password, credential.salt), credential.digest):
            return credential
    return None


def _digest(password: bytes, salt: bytes) -> bytes:
    if is_token(password):
        return hashlib.sha256(password).digest()
    return hashlib.scrypt(password, salt=salt, n=2**14, r=8, p=5, dklen=32)
