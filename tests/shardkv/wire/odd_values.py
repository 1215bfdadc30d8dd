"""Values that a peer may send in place of the expected ones."""

ODD: list[object] = [
    None,
    True,
    0,
    -1,
    2**64 - 1,
    1.5,
    b"",
    b"k",
    "",
    "text",
    [],
    [None],
    [b"k"],
    [b"k", None],
    [1],
    [-1],
    [[1]],
    {},
]
