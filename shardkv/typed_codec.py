"""`TypedCodec`: a codec for values of several classes. Pure.

The stored format, number 1, is a JSON array of the tag and the value: `["mail",{"to":"ann"}]`.
"""

from contextlib import suppress
from typing import Any

import msgspec

from shardkv.base.units import encode_number
from shardkv.errors import InvalidArgument
from shardkv.public import public

_decode_tagged = msgspec.json.Decoder(tuple[str, msgspec.Raw]).decode
_MASK = "**********"
"""What pydantic writes instead of a secret."""


@public("shardkv")
class TypedCodec:
    """A codec for several kinds of payloads: dataclasses, attrs classes, msgspec structs and pydantic models.

        mail = db.queue("mail", codec=TypedCodec(mail=Mail, report=Report))

    Each keyword is stored as the tag of its class. So you can rename and move the classes, but not the keywords. A
    worker gets an instance of the class that was put, and can dispatch on it with `match`. The stored bytes are JSON,
    such as `["mail",{"to":"ann"}]`.
    """

    def __init__(self, /, **classes: type) -> None:
        if not classes or not all(isinstance(each, type) for each in classes.values()):
            raise InvalidArgument("TypedCodec needs one or more classes.", hint="Write TypedCodec(mail=Mail).")
        self._classes = classes
        self._tags = {each: tag for tag, each in reversed(classes.items())}
        """A class with several keywords is read under all of them, and written under the first."""

    def encode(self, value: Any, /) -> bytes:
        """Return the bytes to store. It refuses a value that `decode` would reject, or return without a field."""
        if type(value) not in self._tags:
            raise TypeError(f"it has only the classes {', '.join(each.__name__ for each in self._classes.values())}")
        is_model = hasattr(value, "model_dump_json")
        body = msgspec.Raw(model_json(value)) if is_model else value
        data = msgspec.json.encode([self._tags[type(value)], body], enc_hook=encode_number)
        returned = self.decode(data)
        if is_model and returned != value:
            _require_fields(value, returned)
        return data

    def decode(self, data: bytes, /) -> Any:
        """Return the instance that `data` stores."""
        tag, body = _decode_tagged(data)
        if tag not in self._classes:
            raise ValueError(f"it has no class for the tag {tag!r}")
        kind = self._classes[tag]
        if hasattr(kind, "model_validate_json"):
            return kind.model_validate_json(bytes(body))
        return msgspec.json.decode(body, type=kind)


def model_json(model: Any, **options: Any) -> str:
    """Return the JSON of a pydantic model. A field that was assigned without validation may hold a number of numpy."""
    try:
        return str(model.model_dump_json(by_alias=True, round_trip=True, **options))
    except ValueError:
        with suppress(TypeError, ValueError):
            return str(model.model_dump_json(by_alias=True, round_trip=True, warnings=False, fallback=encode_number))
        raise


def _require_fields(given: Any, returned: Any) -> None:
    """Raise ValueError if a pydantic model has lost a value. Another form of it, as a list for a tuple, is no loss."""
    texts, returned_texts = (each.model_dump(mode="json", by_alias=False) for each in (given, returned))
    for name, text in texts.items():
        is_unequal = getattr(given, name, None) != getattr(returned, name, None)
        if is_unequal and (text != returned_texts.get(name) or _MASK in str(text)):
            remedy = "; pydantic hides a secret, unless a `field_serializer` returns `get_secret_value()`"
            problem = f"its field {name} would be read back with another value"
            raise ValueError(problem + remedy if _MASK in str(text) else problem)
