"""Where the stored changes end. A gap shows that objects are lost, but only these records show it for the last ones.

Invariant: a record is written after the object that it names, and `prune` keeps that object or a later one for as long
as it keeps the record's backup.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress

from shardkv.backup.changes import ENDS, Stored
from shardkv.backup.format import ID, Missing
from shardkv.backup.objects import Objects
from shardkv.backup.repository import Repository
from shardkv.backup.series import StoredChanges
from shardkv.backup.times import format_time

_NAME = re.compile(rf"{ENDS}/{ID}(?:\.part)?")

Ends = dict[str, Stored | None]
"""By backup: the last object whose mark builds on it. None: the record is damaged."""


def record_end(objects: Objects, backup: str, stored: Stored) -> None:
    objects.write(f"{ENDS}/{backup}", [f"{stored.name}\n".encode()])


def read_ends(objects: Objects) -> Ends:
    ends: Ends = {}
    for name in sorted(objects.sizes(ENDS)):
        if (found := _NAME.fullmatch(name)) and name.endswith(found["id"]):
            with suppress(Missing):  # `prune` is running
                ends[found["id"]] = Stored.parse(next(objects.read(name), b"").decode("latin-1").strip())
    return ends


def lost_ends(ends: Ends, changes: StoredChanges, repository: Repository) -> dict[str, str]:
    """Return a message for each series that lacks its last objects, or for each backup whose record is damaged.

    Requires: the arguments were read in this order, so that neither `follow` nor `prune` looks like a loss.
    """
    lost = {}
    for backup, end in ends.items():
        if backup not in repository.finished:
            continue
        if end is None:
            lost[f"{ENDS}/{backup}"] = f"{changes.location}/{ENDS}/{backup} is damaged."
        elif not any(stored.number >= end.number for stored in changes.series.get(end.series, ())[-1:]):
            name, until = f"{changes.location}/{end.name}", format_time(end.taken_ms)
            lost[end.series] = f"The last changes, up to {until}, are missing: {name} and perhaps earlier ones."
    return lost


def obsolete_ends(objects: Objects, kept: Collection[str]) -> list[str]:
    return sorted(name for name in objects.sizes(ENDS) if (found := _NAME.fullmatch(name)) and found["id"] not in kept)
