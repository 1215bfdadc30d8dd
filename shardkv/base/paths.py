"""Paths as users write them, where no shell expands them: in configuration files, arguments and `--option=~/...`."""

import os
lazy import logging
lazy from hashlib import blake2b  # loads OpenSSL, more than 1 MB


def expand_home(path: str) -> str:
    """Replace a leading `~` with the home directory, unless the literal path holds data; then warn and keep it.

    A stored data directory may be in a folder named `~`. Starting empty beside it would look like a loss of all data.
    """
    expanded = os.path.expanduser(path)
    if expanded == path or not _holds_data(path):
        return expanded
    literal = os.path.abspath(path)
    logging.getLogger(__name__).warning(
        "Warning: using %s for %s, because it holds data. To use %s, stop shardkv and move the data there.",
        *(literal, path, expanded),
    )
    return literal


def _holds_data(path: str) -> bool:
    try:
        return bool(os.listdir(path))
    except OSError:
        return os.path.exists(path)


SOCKET_FOLDER_PREFIX = "shardkv-"


def socket_folder_name(data_dir: os.PathLike[str]) -> str:
    """Return the name of the temporary folder for the sockets that a resolved data directory cannot hold.

    It is the same for every user, including root.
    """
    return f"{SOCKET_FOLDER_PREFIX}{blake2b(os.fsencode(data_dir), digest_size=16).hexdigest()}"
