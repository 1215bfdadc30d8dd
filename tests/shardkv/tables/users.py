"""A small table of users, for the tests of changed record types."""

from pydantic import (
    AliasChoices,
    BaseModel,
    Field,
    field_validator,
)

from shardkv import Table


def open_table(db, record_type, **declared):
    return db.table(Table("t", record_type, key="id", **declared))


class User(BaseModel):
    id: int
    email: str


class Validated(User):
    @field_validator("email")
    @classmethod
    def lowered(cls, email):
        return email.lower()


class Renamed(BaseModel):
    id: int
    email: str = Field(validation_alias=AliasChoices("email", "mail"))


UNIQUE = {"unique": {"email": "email"}}
