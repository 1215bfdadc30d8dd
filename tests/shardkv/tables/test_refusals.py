"""The error for a refused record names the cause, and a remedy that works."""

import math

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model, field_serializer

from shardkv import InvalidArgument, TypedCodec
from shardkv.tables.records import RecordCodec


class Login(BaseModel):
    token: SecretStr


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        ((SecretStr, ...), "hunter2", r"User\.field would lose.*hides.*get_secret_value"),
        ((list[Login], ...), [{"token": "hunter2"}], r"User\.field\[0\]\.token would lose.*get_secret_value"),
        ((SecretStr, Field(min_length=12)), "hunter2" * 2, "get_secret_value"),
        ((str, Field("", exclude=True)), "hunter2", "exclude=True"),
        ((str, Field(exclude=True)), "hunter2", "exclude=True"),
        ((float, ...), math.inf, "finite number"),
        ((list, ...), ["x" * 100, (1,)], r"User\.field\[1\] is \(1,\), but would be read back as \[1\]"),
    ],
)
def test_the_cause_is_named(field, value, expected):
    model = create_model("User", field=field)
    with pytest.raises(InvalidArgument, match=expected) as raised:
        RecordCodec(model).encode(model(field=value))
    assert "hunter2" not in str(raised.value)


def test_a_payload_gets_the_same_advice():
    with pytest.raises(ValueError, match="get_secret_value"):
        TypedCodec(login=Login).encode(Login(token="abc"))


def test_a_serializer_stores_a_secret():
    class StoredLogin(Login):
        @field_serializer("token")
        def reveal(self, token):
            return token.get_secret_value()

    assert RecordCodec(StoredLogin).encode(StoredLogin(token="abc")) == b'{"token":"abc"}'
