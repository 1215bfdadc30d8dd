"""The format of encrypted locations, number 1. It wraps the objects of format.py and changes_format.py:

    shardkv-encryption              the marker; written before any object
    <name>.enc                      the object <name>, encrypted. Records and marks stay empty
    <name>.enc.part                 only in a directory: a file that is being written
    lock.enc, follow.lock.enc       the locks; like the leases in readers/, they are not encrypted
    lock, follow.lock               barred, so that releases without encryption cannot write here (encrypted.py)

    marker   = "shardkv-encrypted " format " " id " " check " " sum "\\n"
    id       = 16 random bytes that identify the location, in hex
    check    = HKDF(key, salt: id, info: "shardkv-encrypted 1 check"), 16 bytes, in hex
    sum      = the first 8 hex digits of the SHA-256 of the line up to and including check

    object   = marker salt { segment } last
    salt     = 32 random bytes
    segment  = 65,536 bytes of the contents, encrypted, and their tag of 16 bytes
    last     = the same for the remaining 0 to 65,535 bytes

HKDF uses SHA-256, and `key` is the 32 bytes of the key file. Segments are encrypted with AES-256-GCM, without
associated data. Their key is HKDF(key, salt: salt, info: marker <name>), 32 bytes. Their nonce is their index from 0
in 11 bytes, big-endian, and then a byte that is 1 for the last one and otherwise 0.

So each write has its own key, and never repeats a nonce under it. An object decrypts only under its name and in its
location, and only with all of its segments in order. `check` tells a wrong key from damage before any object is read,
and `sum` tells a damaged marker from a wrong key. Each object repeats the marker, so a lost one can be put back.

tests/shardkv/backup/golden has an example. Any change needs a new format number.
"""

import hashlib
import hmac
import os
import re
from collections.abc import Iterable, Iterator

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from shardkv.backup.location.format import BackupDamage
from shardkv.errors import UnsupportedFormat

FORMAT = 1
ID_BYTES, CHECK_BYTES, SALT_BYTES, TAG_BYTES = 16, 16, 32, 16
SEGMENT_BYTES = 65_536
STORED_SEGMENT_BYTES = SEGMENT_BYTES + TAG_BYTES
MARKER_BYTES = 95
HEADER_BYTES = MARKER_BYTES + SALT_BYTES
_FORMAT_NUMBER = re.compile(rb"shardkv-encrypted ([1-9][0-9]{0,5}) ")
_MARKER = re.compile(rb"(shardkv-encrypted 1 (?P<id>[0-9a-f]{32}) [0-9a-f]{32}) (?P<sum>[0-9a-f]{8})\n")


def stored_size(size: int) -> int:
    """Return the size of the object whose contents have this size."""
    return HEADER_BYTES + size + TAG_BYTES * (size // SEGMENT_BYTES + 1)


def contents_size(stored: int) -> int:
    """The inverse of `stored_size`, and 0 for an empty object."""
    body = stored - HEADER_BYTES
    return max(0, body - TAG_BYTES * (max(0, body) // STORED_SEGMENT_BYTES + 1))


def location_id(marker: bytes, where: str) -> bytes:
    """Return the id in the marker that was read from `where`. Raises BackupDamage, UnsupportedFormat."""
    if (number := _FORMAT_NUMBER.match(marker)) and int(number[1]) > FORMAT:
        raise UnsupportedFormat(
            f"{where} has format {int(number[1])}, but this version reads only up to {FORMAT}.", hint="Upgrade shardkv."
        )
    found = _MARKER.fullmatch(marker)
    if found is None or _sum_of(found[1]) != found["sum"]:
        raise BackupDamage(f"{where} is damaged: it does not match its checksum.")
    return bytes.fromhex(found["id"].decode())


class LocationCipher:
    """Encrypts and decrypts the objects of one location. Thread-safe."""

    def __init__(self, key: bytes, id: bytes) -> None:
        self._key = key
        check = HKDF(SHA256(), CHECK_BYTES, id, b"shardkv-encrypted 1 check").derive(key)
        line = f"shardkv-encrypted {FORMAT} {id.hex()} {check.hex()}".encode()
        self.marker = b"%b %b\n" % (line, _sum_of(line))

    def fits(self, marker: bytes) -> bool:
        """Return whether this key has written the marker."""
        return hmac.compare_digest(marker, self.marker)

    def _for_object(self, name: str, salt: bytes) -> AESGCM:
        return AESGCM(HKDF(SHA256(), 32, salt, self.marker + name.encode()).derive(self._key))

    def encrypt(self, name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
        salt = os.urandom(SALT_BYTES)
        cipher, index, rest = self._for_object(name, salt), 0, b""
        yield self.marker + salt
        for chunk in chunks:
            data = memoryview(rest + chunk)
            while len(data) >= SEGMENT_BYTES:
                yield cipher.encrypt(_nonce(index), data[:SEGMENT_BYTES], None)
                index += 1
                data = data[SEGMENT_BYTES:]
            rest = bytes(data)
        yield cipher.encrypt(_nonce(index, is_last=True), rest, None)

    def decrypt(self, name: str, chunks: Iterable[bytes], where: str) -> Iterator[bytes]:
        """Yield only authentic contents, and their end only if the whole object is intact. Raises BackupDamage."""
        rest, remaining = b"", iter(chunks)
        while len(rest) < HEADER_BYTES and (chunk := next(remaining, None)) is not None:
            rest += chunk
        if not rest.startswith(self.marker):
            raise BackupDamage(f"{where} is damaged: it was not encrypted for this location.")
        cipher, index = self._for_object(name, rest[MARKER_BYTES:HEADER_BYTES]), 0
        data = memoryview(rest)[HEADER_BYTES:]
        while True:
            chunk = next(remaining, None)
            data = memoryview(b"".join([data, chunk or b""]))
            held_back = 0 if chunk is None else STORED_SEGMENT_BYTES  # the last segment may be empty
            contents = []
            try:
                while len(data) >= STORED_SEGMENT_BYTES + held_back:
                    contents.append(cipher.decrypt(_nonce(index), data[:STORED_SEGMENT_BYTES], None))
                    index += 1
                    data = data[STORED_SEGMENT_BYTES:]
                if chunk is None:
                    contents.append(cipher.decrypt(_nonce(index, is_last=True), data, None))
            except InvalidTag:
                raise BackupDamage(f"{where} is damaged: it was changed, cut short, or swapped with another.") from None
            if joined := b"".join(contents):
                yield joined
            if chunk is None:
                return


def _sum_of(line: bytes) -> bytes:
    return hashlib.sha256(line).hexdigest()[:8].encode()


def _nonce(index: int, *, is_last: bool = False) -> bytes:
    return index.to_bytes(11, "big") + bytes([is_last])
