"""`WholeKeyspaces`: the restore that replaces keyspaces, and then adds users and settings."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from shardkv.backup.restoring import swap_checks
from shardkv.backup.restoring.failure_hints import add_failure_hints, how_to_continue, how_to_free
from shardkv.backup.restoring.saved_keys import has_saved_keys
from shardkv.backup.restoring.size_limits import SizeWarnings, missing_caches, unset_limits
from shardkv.backup.restoring.staging import Stagings, batches
from shardkv.backup.restoring.targets import OpenChoice, RestoreTarget
from shardkv.backup.results import Progress, Restored
from shardkv.control.commands.restore import stagings
from shardkv.control.recovery.terms import FOREIGN_TERM_GAP, TERM_GAP, skip_terms
from shardkv.errors import ShardKVError
from shardkv.topology.documents import CONTROLLER_SETTINGS, USERS
from shardkv.topology.remedies import Advice
from shardkv.topology.view import Topology


class WholeKeyspaces:
    """`if_empty`: called before any change if the restore would store no key."""

    def __init__(self, source: OpenChoice, if_empty: Callable[[], None] | None) -> None:
        self.source, self.cluster, self.request = source, source.cluster, source.request
        self._if_empty = if_empty
        self._sizes = SizeWarnings(source.cluster, source.repository)
        self._stagings = Stagings(source)

    def restore(self, topology: Topology, targets: list[RestoreTarget]) -> Restored:
        due = [target for target in targets if self.request.replace or not self._is_in_place(topology, target)]
        self._stagings.check_replaceable(topology, due)
        self._sizes.check_saved(topology, due)
        self.source.announce(topology, due)
        self.source.load_changes(due)
        if self._if_empty is not None and len(due) == len(targets) and not has_saved_keys(self.source, due):
            self._if_empty()
        if self.source.replay is not None:  # only now is the size of the changes known
            self._sizes.check_saved(topology, due)
        term_min, remedies = self._term_min(topology)
        with self._adding_failure_hints(due):
            owners = self._stagings.install(topology, due, term_min)
        users, names = self._restore_documents(), [target.name for target in targets]
        unreached = self.cluster.retrying(
            lambda: swap_checks.check_switched(self.cluster, names, owners), self.source.report
        )
        unswitched = []
        if unreached and topology.keyspace_documents.keys() & names:
            remedies.append(swap_checks.unreached_advice(unreached))
            unswitched = swap_checks.with_old_data(self.cluster.topology(), unreached)
        for batch in batches(names):
            self.cluster.change("restore_end", names=batch)
        keyspaces = [each.result() for each in targets]
        remedies += [*self._sizes.warnings.values(), *unset_limits(topology, targets)]
        if self.request.keyspace is None:
            remedies += missing_caches(topology, self.source.manifest)
        manifest = self.source.manifest
        return Restored(manifest.id, manifest.taken_ms, keyspaces, users, unreached, remedies, unswitched=unswitched)

    def _is_in_place(self, topology: Topology, target: RestoreTarget) -> bool:
        """Whether an interrupted run has already swapped this keyspace in, and nothing was written to it since."""
        document = topology.keyspace_documents.get(target.name)
        if document is None or document.dropped or document.restored_from != target.source:
            return False
        if document.restoring is not None:  # the controller finishes the swap
            return True
        return document.replicas == target.replicas and self.cluster.retrying(
            lambda: swap_checks.is_unwritten(
                self.cluster, self.cluster.topology(), target.name, self.source.manifest.term
            ),
            self.source.report,
        )

    @contextmanager
    def _adding_failure_hints(self, targets: list[RestoreTarget]) -> Iterator[None]:
        """If the block fails and leaves stagings, say how to continue, and how to free them."""
        try:
            yield
        except ShardKVError as error:
            names = [target.staging for target in targets if target.staging]
            with suppress(ShardKVError):  # then all of them may be left
                left = {each.name for each, state in stagings(self.cluster.topology()) if state.phase == "loading"}
                names = [name for name in names if name in left]
            if names:
                add_failure_hints(error, self.source.same_state, names)
            raise
        except KeyboardInterrupt:
            if names := [target.staging for target in targets if target.staging]:
                warning = f"Interrupted. {how_to_continue(self.source.same_state)} {how_to_free(names).text}"
                self.cluster.on_progress(Progress("copying", warning=warning))
            raise
        finally:
            self._note_state(targets)

    def _note_state(self, targets: list[RestoreTarget]) -> None:
        hint = how_to_continue(self.source.same_state)
        if left := [each.staging for each in targets if each.staging not in ("", *self._stagings.swapped)]:
            hint += f" {how_to_free(left).text}"
        state = "No keyspace was replaced."
        if names := [each.name for each in targets if each.staging in self._stagings.swapped]:
            state = f"The restore is unfinished, but has started to replace {', '.join(names)}."
        self.cluster.limit.leaves(state, hint)

    def _term_min(self, topology: Topology) -> tuple[int, list[Advice]]:
        """Return a term above those that the backup's cluster has used since, and a warning if that is in doubt."""
        term = self.source.manifest.term
        if not term:  # a bulk load: no cluster has issued versions after these
            return 0, []
        if topology.cluster is not None and topology.cluster.cluster_id == self.source.manifest.cluster_id:
            return skip_terms(term, TERM_GAP), []
        gap = skip_terms(term, FOREIGN_TERM_GAP) - term
        warning = Advice(
            "This data has been restored very often. New versions and fencing numbers are above those of the original "
            f"cluster only if its nodes were started fewer than {gap:,} times after the backup."
        )
        return term + gap, [warning] if gap < TERM_GAP else []

    def _restore_documents(self) -> list[str]:
        written = [
            key
            for key, value in self.source.manifest.documents.items()
            if (self.request.settings if key == CONTROLLER_SETTINGS else self.request.users and key.startswith(USERS))
            and self.cluster.change("restore_document", key=key, value=value)["written"]
        ]
        return sorted(key.removeprefix(USERS) for key in written if key.startswith(USERS))
