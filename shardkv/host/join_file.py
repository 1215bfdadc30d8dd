"""The join file: a JSON object with all that a machine needs to join a cluster, including the keys of its CAs.

Unlike a token, a file needs no running server that signs certificates, so machines can be set up in any order.
"""

import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from shardkv.base.data_directory import SECRET_BYTES
from shardkv.base.text_files import unicode_encoding
from shardkv.errors import InvalidArgument
from shardkv.host.layout import ROUTER_PORT, Origin, Sections, migrate_settings, parse_host
from shardkv.limits import MIB, SHARDS_MAX
from shardkv.transport.security.certificates import KeyPair, create_authority

FORMAT = 2
"""Format 1 lacks the fields from `origin` on."""
BYTES_MAX = 8 * MIB
"""An operator's ca.pem can be a whole bundle."""
SHARDS = 32
_COPY_HINT = "Copy the file that `host up --peers` wrote on the first machine."


class _Versioned(msgspec.Struct, frozen=True, kw_only=True):
    format: int = FORMAT


class JoinFile(_Versioned, frozen=True, kw_only=True):
    cluster: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]
    peers: list[str]
    """The founders, in the order of their numbers."""
    shards: Annotated[int, msgspec.Meta(ge=0, le=SHARDS_MAX)]
    """0: the cluster chooses their number."""
    secret: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    ca: KeyPair
    etcd_ca: KeyPair
    """A separate CA, because etcd gives full access to every certificate that it has signed."""
    origin: Origin = ""
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)] = ROUTER_PORT
    """The port for clients."""
    settings: Sections = {}
    """What the configuration of an adopted cluster had set, or the options of a new one."""
    certificates: dict[Literal["ca.pem", "cert.pem", "key.pem"], str] = {}
    """The files of an adopted cluster whose operator has a separate CA. They take the place of `ca`."""
    copy_bytes: int = 0
    """The size of one copy of an adopted cluster's data, when the adoption began."""

    def __repr__(self) -> str:
        return f"JoinFile(cluster={self.cluster!r}, peers={self.peers!r})"


def new_join_file(peers: Sequence[str], shards: int | None = None, origin: Origin = "") -> JoinFile:
    """Create the secret and the CAs of a new cluster."""
    return JoinFile(
        origin=origin,
        cluster=secrets.token_hex(8),
        peers=list(peers),
        shards=shards or (0 if origin else SHARDS),
        secret=secrets.token_hex(SECRET_BYTES),
        ca=create_authority("shardkv"),
        etcd_ca=create_authority("shardkv etcd"),
    )


def parse_peers(texts: Sequence[str]) -> list[str]:
    """Return the addresses of the founders. Raises InvalidArgument."""
    peers = list(map(parse_host, texts))
    if len(peers) not in (3, 5) or len(set(peers)) != len(peers):
        raise InvalidArgument(
            f"A cluster starts with 3 or 5 different machines, but the peers are {', '.join(peers) or 'missing'}.",
            hint="You can add more machines later. For a single one, use `shardkv cluster up --secure`.",
        )
    return peers


def read_join_file(path: Path) -> JoinFile:
    """Raises InvalidArgument."""
    try:
        with path.open("rb") as file:
            saved = file.read(BYTES_MAX)
        data = saved.decode(unicode_encoding(saved))
        if (found := msgspec.json.decode(data, type=_Versioned).format) > FORMAT:
            raise InvalidArgument(
                f"{path} has format {found}; this version of shardkv supports up to {FORMAT}.",
                hint="Install the version that the other machines run.",
            )
        join = msgspec.json.decode(data, type=JoinFile)
    except OSError as error:
        raise InvalidArgument(f"Cannot read the join file {path}: {error.strerror}.", hint=_COPY_HINT) from None
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgument(f"{path} is not a valid join file: {error}.", hint=_COPY_HINT) from None
    return msgspec.structs.replace(
        join, format=FORMAT, peers=parse_peers(join.peers), settings=migrate_settings(join.settings)
    )
