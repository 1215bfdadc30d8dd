"""The operations on memory that kernels are made of (shardkv/base/kernels.py).

A compiled kernel never calls this module: raw.pxd has each function as a line or two of C, which is inlined. There a
`Text` is a pointer and a size, so it costs no copy and no object. Kernels follow two rules, which C does not check:

  - a text or an array is used only while the kernel keeps the object that it was taken from;
  - every place is inside its text, array or buffer. Check a size that comes from a file first.
"""

from array import array

Text = bytes

TEXT_WORDS = 2
"""The memory of a text in an array, in words. A number takes one."""


def text_of(data: bytes) -> Text:
    return data


def text_in(buffer: bytearray, size: int) -> Text:
    """Return the start of a buffer. It is valid until that changes."""
    return bytes(buffer[:size])


def part(text: Text, start: int, size: int) -> Text:
    return text[start : start + size]


def size_of(text: Text) -> int:
    return len(text)


def byte_at(text: Text, place: int) -> int:
    return text[place]


def bytes_of(text: Text) -> bytes:
    return text


def joined(first: Text, second: Text, third: Text) -> bytes:
    return b"".join((first, second, third))


def compare(one: Text, two: Text) -> int:
    """Return a number below 0 if the first is lower, 0 if they are equal, and otherwise a number above 0."""
    return (one > two) - (one < two)


def prefix_of(text: Text, skipped: int) -> int:
    """Return 8 bytes as a number that sorts like them. Beyond the end of the text they are zeros."""
    return int.from_bytes(text[skipped : skipped + 8].ljust(8, b"\0"))


def big_endian(text: Text, start: int, width: int) -> int:
    return int.from_bytes(text[start : start + width])


def little_endian(text: Text, start: int, width: int) -> int:
    return int.from_bytes(text[start : start + width], "little")


def write(buffer: bytearray, place: int, text: Text) -> None:
    buffer[place : place + len(text)] = text


def write_big_endian(buffer: bytearray, place: int, number: int, width: int) -> None:
    buffer[place : place + width] = number.to_bytes(width)


def write_little_endian(buffer: bytearray, place: int, number: int, width: int) -> None:
    buffer[place : place + width] = number.to_bytes(width, "little")


def new_memory(words: int) -> bytes:
    """Return room for arrays. An entry of one must be written before it is read."""
    return b""


def texts_in(memory: bytes, word: int, count: int) -> list[Text]:
    """Return an array that starts at this word of the memory."""
    return [b""] * count


def numbers_in(memory: bytes, word: int, count: int) -> list[int]:
    """Return an array of unsigned numbers of 64 bits that starts at this word of the memory."""
    return [0] * count


def item(numbers: array[int], place: int) -> int:
    """Return an entry of an array of the module `array`. This checks the place, as `add_count` does."""
    return numbers[place]


def add_count(counts: array[int], place: int, amount: int) -> None:
    """Increment one of read_counts.py."""
    counts[place] += amount
