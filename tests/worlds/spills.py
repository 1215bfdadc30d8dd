"""Spills for tests, whose directories may be in memory."""

import os
from unittest.mock import patch

from shardkv.base import spill


def spill_space(directory):
    with patch.object(spill, "_is_usable", os.path.isdir):
        return spill.SpillSpace(str(directory))
