"""The format of encrypted objects and of key files, without a location."""

import hashlib
import hmac
import os
import random

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from shardkv.backup.location.encryption_format import (
    HEADER_BYTES,
    STORED_SEGMENT_BYTES,
    LocationCipher,
    contents_size,
    location_id,
    stored_size,
)
from shardkv.backup.location.format import BackupDamage
from shardkv.backup.location.key_file import KEY_VARIABLE, create_key_file, with_key
from shardkv.errors import InvalidArgument, UnsupportedFormat
from tests.shardkv.backup.world import GOLDEN_KEY, write_key

KEY, ID, NAME = bytes.fromhex(GOLDEN_KEY), bytes(range(16)), "tables/ab/1-2.sst"
CIPHER = LocationCipher(KEY, ID)
SIZES = [0, 1, 65_535, 65_536, 65_537, 131_072, 200_000]


def in_pieces(data, rng):
    cuts = sorted(rng.choices(range(len(data) + 1), k=rng.randrange(6)))
    return [data[start:stop] for start, stop in zip([0, *cuts], [*cuts, len(data)], strict=True)]


def encrypted(data, name=NAME, cipher=CIPHER):
    return b"".join(cipher.encrypt(name, [data]))


def hkdf(salt, info):
    """RFC 5869, for one block."""
    return hmac.digest(hmac.digest(salt, KEY, "sha256"), info + b"\1", "sha256")


@pytest.mark.parametrize("size", SIZES)
def test_an_object_is_as_the_format_says_and_comes_back(size):
    rng = random.Random(size)
    data = rng.randbytes(size)
    stored = b"".join(CIPHER.encrypt(NAME, in_pieces(data, rng)))

    line = f"shardkv-encrypted 1 {ID.hex()} {hkdf(ID, b'shardkv-encrypted 1 check')[:16].hex()}"
    marker = f"{line} {hashlib.sha256(line.encode()).hexdigest()[:8]}\n".encode()
    salt = stored[len(marker) :][:32]
    cipher, expected = AESGCM(hkdf(salt, marker + NAME.encode())), marker + salt
    for index in range(size // 65_536 + 1):
        segment = data[65_536 * index :][:65_536]
        expected += cipher.encrypt(index.to_bytes(11, "big") + bytes([len(segment) < 65_536]), segment, None)
    assert stored == expected
    assert (stored_size(size), contents_size(len(stored))) == (len(stored), size)
    for _ in range(10):
        assert b"".join(CIPHER.decrypt(NAME, in_pieces(stored, rng), "there")) == data
    assert encrypted(data)[HEADER_BYTES:] != stored[HEADER_BYTES:]


@pytest.mark.parametrize("size", SIZES)
def test_no_change_of_an_object_goes_unnoticed(size):
    rng = random.Random(size)
    data = rng.randbytes(size)
    stored = encrypted(data)
    ends = range(HEADER_BYTES, len(stored), STORED_SEGMENT_BYTES)
    harmed = [stored[:end] for end in (0, *ends, len(stored) - 1, *rng.choices(range(len(stored)), k=10))]
    for at in (*rng.choices(range(HEADER_BYTES), k=10), *rng.choices(range(len(stored)), k=10), len(stored) - 1):
        harmed.append(stored[:at] + bytes([stored[at] ^ 1 << rng.randrange(8)]) + stored[at + 1 :])
    harmed += [stored + b"\0", stored + stored[ends[-1] :], data, encrypted(data, "tables/ab/1-3.sst")]
    harmed += [encrypted(data, cipher=LocationCipher(KEY, bytes(16)))]
    harmed += [CIPHER.marker + harmed[-1][len(CIPHER.marker) :]]
    if len(ends) > 2:
        first, second, rest = stored[ends[0] : ends[1]], stored[ends[1] : ends[2]], stored[ends[2] :]
        other = encrypted(data)[ends[0] : ends[1]]
        harmed += [stored[: ends[0]] + body + rest for body in (second + first, second, other + second)]
    for each in harmed:
        read = bytearray()
        with pytest.raises(BackupDamage, match="there is damaged"):
            for chunk in CIPHER.decrypt(NAME, in_pieces(each, rng), "there"):
                read += chunk
        assert data.startswith(read)
        assert len(read) < size or not size  # `create` adopts a table if it has read all of it


def test_a_changed_marker_is_not_taken_for_another_key():
    assert location_id(CIPHER.marker, "there") == ID
    for at in range(len(CIPHER.marker)):
        for marker in (CIPHER.marker[:at], CIPHER.marker[:at] + b"0" + CIPHER.marker[at + 1 :]):
            if marker != CIPHER.marker:
                with pytest.raises(BackupDamage):
                    location_id(marker, "there")
    with pytest.raises(UnsupportedFormat, match=r"format 2.*Upgrade"):
        location_id(b"shardkv-encrypted 2 anything", "there")


def test_a_new_key_is_private_and_replaces_none(tmp_path):
    one, other = tmp_path / "one", tmp_path / "other"
    create_key_file(one), create_key_file(other)
    key = with_key("backups", one).key
    with pytest.raises(InvalidArgument, match="exists"):
        create_key_file(one)
    assert one.stat().st_mode & 0o777 == 0o600
    assert with_key("backups", one).key == key != with_key("backups", other).key


def test_the_key_comes_from_the_argument_or_else_the_variable(tmp_path, monkeypatch):
    monkeypatch.setenv(KEY_VARIABLE, "")
    assert with_key("backups", None) == "backups"
    monkeypatch.setenv(KEY_VARIABLE, str(write_key(tmp_path / "key")))
    keyed = with_key("backups", None)
    assert keyed.key == KEY
    assert repr(KEY) not in repr(keyed)
    assert with_key("backups", write_key(tmp_path / "other", "0" * 64)).key == bytes(32)


def test_a_bad_key_file_is_explained_without_its_contents(tmp_path):
    (tmp_path / "backups").mkdir()
    write_key(tmp_path / "open").chmod(0o644)
    for key_file, reason in [
        (tmp_path / "missing", "No such file.*new-key"),
        (tmp_path, "Is a directory"),
        (tmp_path / "open", "chmod 600"),
        (write_key(tmp_path / "short", GOLDEN_KEY[:-1]), "64 hexadecimal digits"),
        (write_key(tmp_path / "long", GOLDEN_KEY + "0"), "64 hexadecimal digits"),
        (write_key(tmp_path / "backups" / "key"), "inside the location"),
        ("", "empty"),
        (GOLDEN_KEY, "a key instead of the path"),
        (KEY, "must be a path"),
    ]:
        with pytest.raises(InvalidArgument, match=reason) as caught:
            with_key(tmp_path / "backups", key_file)
        assert GOLDEN_KEY[:16] not in str(caught.value)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_may_share_a_key_with_a_group_as_kubernetes_does(tmp_path):
    write_key(tmp_path / "key").chmod(0o440)
    assert with_key("backups", tmp_path / "key").key == KEY
