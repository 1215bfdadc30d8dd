"""Damage to bytes and files."""

PIECES = [
    b"\r\n",
    b"\n",
    b"*",
    b"$",
    b"$1\r\n",
    b"*2\r\n",
    b"-1",
    b"9" * 10,
    b'"',
    b"\\",
    b"[" * 150,
    b"\xdd",
    b"\xff",
    b"a",
]


def damaged(rng, data):
    data = bytearray(data)
    for _ in range(rng.choice([0, 1, 1, 3])):
        at = rng.randrange(len(data) + 1)
        data[at : at + rng.randrange(3)] = rng.choice([b"", rng.randbytes(1), rng.choice(PIECES)])
    return bytes(data)
