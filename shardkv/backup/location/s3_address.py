"""`S3Address`: the address of a location on S3, and the variables that apply only to it.

    address  = "s3://" [name "@"] bucket ["/" prefix]
    variable = "SHARDKV_S3_" NAME "_" AWS_VARIABLE       such as SHARDKV_S3_WEST_AWS_REGION

NAME is the name, or else the bucket, in capitals and with "_" for "-" and ".".

Invariant: an address has no secret, so a cluster can store it and show it.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from shardkv.errors import InvalidArgument

_ADDRESS = re.compile(r"s3://(?:(?P<name>[\w.-]+)@)?(?P<bucket>[\w.-]+)(?:/(?P<prefix>.*))?", re.ASCII)


class S3Address(NamedTuple):
    bucket: str
    prefix: str = ""
    name: str = ""
    """Selects variables, for buckets of the same name on different servers."""

    @classmethod
    def parse(cls, text: str) -> S3Address | None:
        found = _ADDRESS.fullmatch(text)
        return None if found is None else cls(found["bucket"], (found["prefix"] or "").strip("/"), found["name"] or "")

    def __str__(self) -> str:
        return f"s3://{self.name}{'@' * bool(self.name)}{self.bucket}/{self.prefix}".rstrip("/")

    @property
    def variable_prefix(self) -> str:
        return f"SHARDKV_S3_{re.sub('[.-]', '_', self.name or self.bucket).upper()}_"

    def own_variables(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the variables of this location, without their prefix. Raises InvalidArgument if a name has none."""
        start = self.variable_prefix
        own = {name.removeprefix(start): value for name, value in variables.items() if name.startswith(f"{start}AWS_")}
        own = {name: value for name, value in own.items() if "_AWS_" not in name}  # those belong to a longer name
        if self.name and not own:
            raise InvalidArgument(
                f"{self} needs its own variables, but none starts with {start}AWS_.",
                hint=f"Set those that differ from the AWS_ variables, such as {start}AWS_ENDPOINT_URL, "
                f"{start}AWS_ACCESS_KEY_ID and {start}AWS_SECRET_ACCESS_KEY.",
            )
        return own
