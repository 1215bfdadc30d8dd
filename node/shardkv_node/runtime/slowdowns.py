"""What makes a node slower than it could be, although all its answers are right."""

import logging
import os

from shardkv.base import no_wait
from shardkv.base.kernels import why_uncompiled
from shardkv_node.engine.files.filenames import IDENTITY

log = logging.getLogger(__name__)


def find_slowdowns(store_path: str) -> list[str]:
    """Log the slowdowns of this node, and return them as sentences for the status."""
    found = []
    if reason := why_uncompiled():
        log.warning("kernels_missing reason=%r", reason)
        found.append("Compiled modules are not in use. `shardkv --version` there says why.")
    if no_wait.is_refused(os.path.join(store_path, IDENTITY)):
        log.warning("disk_reads_block path=%s reason='RWF_NOWAIT is not supported'", store_path)
        found.append("Each read from the disk delays all other calls. Keep the data on ext4, XFS or Btrfs, on Linux.")
    return found
