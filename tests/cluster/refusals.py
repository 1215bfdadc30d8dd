"""The check that a refusal is a sentence."""

from collections.abc import Callable

import pytest

from shardkv.errors import InvalidArgument, RequestError, ShardKVError


def is_sentence(message: str) -> bool:
    return message.endswith(".") and len(message) > 20 and "Error(" not in message and "Traceback" not in message


def refusal(call: Callable[[], object], expected: type[ShardKVError] = InvalidArgument) -> str:
    """The message of the error that `call` must raise."""
    with pytest.raises(expected) as caught:
        call()
    assert type(caught.value) is expected
    assert isinstance(caught.value, RequestError)
    assert is_sentence(str(caught.value)), str(caught.value)
    return str(caught.value)
