"""`PartialRestore`: the restores that replace no keyspace: of a prefix, of lost keys, and dry runs."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial

import msgspec

from shardkv.backup.restoring.diff_restore import Listeners, only_needed, restore_differences, wait_usable
from shardkv.backup.restoring.failure_hints import how_to_continue
from shardkv.backup.restoring.layer_keys import check_migrations, note_written, repair_restored
from shardkv.backup.restoring.lost_keys import LostKeys
from shardkv.backup.restoring.lost_shards import LostShards
from shardkv.backup.restoring.saved_keys import has_saved_keys, load_other_keys, load_scratch
from shardkv.backup.restoring.size_limits import SizeWarnings, limit_of, saved_size
from shardkv.backup.restoring.targets import OpenChoice, RestoreTarget
from shardkv.backup.results import Progress, Restored
from shardkv.errors import InvalidArgument
from shardkv.key_owners import check_restore
from shardkv.layers.owners import KeyOwner
from shardkv.topology.view import Topology
lazy from shardkv.client.blocking.client import Client

DELETES_ALL = "This deletes all its current keys with the prefix."
"""Ends the warning that comes before that. An error in `on_progress` cancels it."""


class PartialRestore:
    """`if_empty`: called before any change if the restore would store no key."""

    def __init__(self, source: OpenChoice, if_empty: Callable[[], None] | None) -> None:
        self.source, self.cluster, self.request = source, source.cluster, source.request
        self._if_empty = if_empty
        self._sizes = SizeWarnings(source.cluster, source.repository)

    def restore(self, topology: Topology, targets: list[RestoreTarget]) -> Restored:
        divided = {target.name: self._check_owners(topology, target) for target in targets}
        if self.source.choice.losses and not self.request.dry_run:
            return self._put_back_lost(topology, targets)
        return self._compare(topology, targets, divided)

    def _check_owners(self, topology: Topology, target: RestoreTarget) -> list[KeyOwner]:
        """Refuse a prefix that would break a table, queue or log. Return the tables that need a repair afterward."""
        if (prefix := self.request.prefix) is None:
            return []
        if target.name not in topology.keyspaces:
            return check_restore(None, prefix)
        with self.source.keyspaces.client(target.name) as db:
            return check_restore(db._raw, prefix)

    def _compare(
        self, topology: Topology, targets: list[RestoreTarget], divided: dict[str, list[KeyOwner]]
    ) -> Restored:
        """Put back the keys with the prefix, or only count the differences. See diff_restore.py."""
        if not self.request.dry_run:
            self.source.announce(topology, targets)
        self.source.load_changes(targets)
        prefix, keyspaces = self.request.prefix or b"", []
        if self._if_empty is not None and not prefix and not has_saved_keys(self.source, targets):
            self._if_empty()
        for target in targets:
            with load_scratch(self.source, target) as (saved, prove), ExitStack() as stack:
                if self._if_empty is not None and prefix and not list(saved.scan(prefix=prefix, limit=1)):
                    self._if_empty()
                exists, current = target.name in topology.keyspaces, None
                if not exists and not self.request.dry_run:
                    self.source.keyspaces.create(
                        target.name, msgspec.structs.replace(target.saved, replicas=target.replicas)
                    )
                if exists or not self.request.dry_run:
                    current = stack.enter_context(self.source.keyspaces.client(target.name))
                    wait_usable(current, self.cluster.timeout_s)
                if prefix and current is not None and not self.request.dry_run:
                    if list(saved.scan(prefix=prefix, keys_only=True, limit=1)):
                        check_migrations(current, divided[target.name], partial(load_other_keys, self.source, target))
                    self._warn_of_deleting_all(target, saved, current)
                listeners = Listeners(
                    self.cluster.on_progress,
                    on_compared=partial(self._on_compared, topology, target),
                    on_written=(lambda keys: None) if current is None else partial(note_written, current),
                    saved_bytes=0
                    if prefix
                    else saved_size(self.source.repository, only_needed(target.saved, b"", target.losses)),
                )
                if target.losses and target.state is not None and current is not None:
                    earlier = [
                        LostKeys(losses, state.versions, prefix)
                        for state, losses in self.source.choice.earlier.get(target.saved.name, ())
                    ]
                    lost = LostKeys(target.losses, target.state.versions, prefix, earlier)
                    found = lost.count(saved, prove, current, listeners)
                else:
                    found = restore_differences(saved, prove, current, prefix, listeners, dry_run=self.request.dry_run)
                if current is not None and not self.request.dry_run:
                    repair_restored(current, divided[target.name], prefix, self.cluster.on_progress)
            keyspaces.append(target.result(found))
        remedies = [*self._sizes.warnings.values()]
        return Restored(self.source.manifest.id, self.source.manifest.taken_ms, keyspaces, [], remedies=remedies)

    def _on_compared(self, topology: Topology, target: RestoreTarget, growth: int) -> None:
        self._sizes.check_growth(topology, target, growth)
        if not self.request.dry_run:
            state = f"Only some keys of keyspace {target.name} may be put back, and its indexes may not match them."
            self.cluster.limit.leaves(state, f"{how_to_continue(self.source.same_state)} That needs a longer limit.")

    def _warn_of_deleting_all(self, target: RestoreTarget, saved: Client[bytes], current: Client[bytes]) -> None:
        """A prefix that the saved state lacks may be a mistake, or the time may be."""
        prefix = self.request.prefix or b""
        if list(saved.scan(prefix=prefix, keys_only=True, limit=1)):
            return
        if list(current.scan(prefix=prefix, keys_only=True, limit=1)):
            warning = f"The saved state of keyspace {target.name} has no unexpired key with this prefix. "
            self.cluster.on_progress(Progress("comparing", warning=warning + DELETES_ALL))

    def _put_back_lost(self, topology: Topology, targets: list[RestoreTarget]) -> Restored:
        prefix = self.request.prefix or b""
        self._require_kept_deletes(targets)
        self.source.announce(topology, targets)
        self.source.load_changes(targets)
        keyspaces = []
        for target in targets:
            assert target.state is not None
            saved = only_needed(target.saved, prefix, target.losses)
            if limit_of(topology, target.name):
                self._sizes.check_growth(topology, target, saved_size(self.source.repository, saved))
            earlier = self.source.choice.earlier.get(target.saved.name, ())
            hint = (
                "Repeat the command. If it finds no more lost keys, run `shardkv table verify TABLE --repair` for each "
                "table of the affected keyspaces."
            )
            self.cluster.limit.leaves("Only some of the lost keys may be back, and no index was checked.", hint)
            LostShards(
                self.cluster,
                self.source.repository,
                keyspace=target.name,
                saved=saved,
                versions=target.state.versions,
                term=self.source.manifest.term,
                losses=target.losses,
                earlier=[loss for _, losses in earlier for loss in losses],
                prefix=prefix,
                try_anyway=self.request.try_anyway,
            ).put_back()
            lost = [
                each for each in saved.shards if any(loss.overlaps(each.start, each.stop) for loss in target.losses)
            ]
            size = sum(each.size for each in lost)
            keyspaces.append(msgspec.structs.replace(target.result(), shards=len(lost), bytes=size))
        remedies = [*self._sizes.warnings.values()]
        return Restored(self.source.manifest.id, self.source.manifest.taken_ms, keyspaces, [], remedies=remedies)

    def _require_kept_deletes(self, targets: list[RestoreTarget]) -> None:
        for target in () if self.request.allow_deleted_keys else targets:
            if not all(loss.keeps_deletes for loss in target.losses):
                raise InvalidArgument(
                    f"Keyspace {target.name} lost its data before all processes were upgraded from 0.10.0, which "
                    "forgets deletes. Keys that were deleted between the loss and the upgrade may come back.",
                    hint="To accept that, pass --allow-deleted-keys.",
                )
