"""The file in which a machine of `host up` remembers where the metadata processes are, one HOST:PORT per line.

Its units name the peers of the time when they were written. Each of these may since have got a new address.

Invariant: the file only adds addresses to try, so a missing, damaged or outdated one stops nothing.
"""

import logging
import os
from collections.abc import Sequence
from pathlib import Path

from shardkv.base.data_directory import write_private
from shardkv.errors import InvalidArgument, StorageError
from shardkv.transport.address import format_address, parse_address

log = logging.getLogger(__name__)


def read_peers(path: str) -> list[str]:
    try:
        return [format_address(*parse_address(line)) for line in Path(path).read_text().split()]
    except OSError, UnicodeError, InvalidArgument:
        return []


def write_peers(path: str, addresses: Sequence[str]) -> None:
    """Blocks on the disk."""
    if not os.access(Path(path).parent, os.W_OK):
        return  # an adopted router, which runs as another user, reads what the nodes write
    own = Path(f"{path}.{os.getpid()}")  # all processes of the machine write at once
    try:
        write_private(own, "".join(f"{address}\n" for address in addresses).encode())
        own.chmod(0o640)
        own.replace(path)
    except (OSError, StorageError) as error:
        log.warning("peers_not_saved reason=%r", str(error))
