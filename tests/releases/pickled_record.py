"""The record type of the `Table` in the golden pickles, which name this module."""

from pydantic import BaseModel


class Person(BaseModel):
    id: int
    email: str
    age: int = 0
