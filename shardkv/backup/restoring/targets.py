"""`OpenChoice`: the states that a restore has chosen, while it reads them, and the keyspaces that get them."""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass

from shardkv.backup.cluster import Cluster
from shardkv.backup.location.format import BackupDamage, Manifest, SavedKeyspace
from shardkv.backup.location.repository import Repository, describe
from shardkv.backup.restoring.choice import Choice, held
from shardkv.backup.restoring.diff_restore import only_needed
from shardkv.backup.restoring.replay import ChangesReplay, Spool
from shardkv.backup.restoring.request import Keyspaces, RestoreRequest
from shardkv.backup.restoring.states import KeyspaceState
from shardkv.backup.results import Differences, Progress, RestoredKeyspace, RestorePlan
from shardkv.backup.times import format_time, is_latest
from shardkv.base.names import check_name
from shardkv.control.state.keyspaces import active_nodes
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.topology.documents import REPLICA_COUNTS, Loss
from shardkv.topology.view import Topology


@dataclass
class RestoreTarget:
    name: str
    saved: SavedKeyspace
    source: str
    """Identifies the backup and its keyspace."""
    replicas: int
    staging: str = ""
    is_resumed: bool = False
    """Whether an earlier run has created the staging."""
    state: KeyspaceState | None = None
    losses: Sequence[Loss] = ()
    """If there are any, only the keys that they took are put back."""

    @property
    def size(self) -> int:
        return sum(shard.size for shard in self.saved.shards)

    def result(self, differences: Differences | None = None) -> RestoredKeyspace:
        return RestoredKeyspace(
            name=self.name,
            shards=len(self.saved.shards),
            replicas=self.replicas,
            bytes=self.size,
            saved_replicas=self.saved.replicas,
            differences=differences,
            taken_ms=0 if self.state is None else self.state.taken_ms,
        )


@contextmanager
def opened(cluster: Cluster, choice: Choice, request: RestoreRequest, keyspaces: Keyspaces) -> Iterator[OpenChoice]:
    """Keep `prune` from deleting the states during the block."""
    repository = choice.saved.repository
    with held(repository, choice.backups, cluster.on_progress), closing(Spool()) as spool:
        manifest, replay = (choice.backup, None) if choice.backup else choice.saved.combined(choice.states, spool)
        if replay is not None and (request.users or request.settings):
            manifest = choice.saved.with_documents(manifest, choice.states)
        yield OpenChoice(cluster, repository, choice, manifest, request, keyspaces, replay)


@dataclass(frozen=True)
class OpenChoice:
    cluster: Cluster
    repository: Repository
    choice: Choice
    manifest: Manifest
    """The states of the choice, as one backup."""
    request: RestoreRequest
    keyspaces: Keyspaces
    replay: ChangesReplay | None

    def targets(self, topology: Topology) -> list[RestoreTarget]:
        return [self._target(topology, saved) for saved in self._selected()]

    def _selected(self) -> list[SavedKeyspace]:
        request, manifest = self.request, self.manifest
        selected = [each for each in manifest.keyspaces if request.keyspace in (None, each.name)]
        names = ", ".join(each.name for each in manifest.keyspaces) or "none"
        if request.as_name is not None and len(selected) != 1:
            raise InvalidArgument("Only one keyspace can get a new name.", hint=f"Choose it with --keyspace: {names}.")
        needed = [only_needed(each, request.prefix, ()) for each in selected] if request.prefix else selected
        files = (file for keyspace in needed for shard in keyspace.shards for file in shard.files)
        for problem in filter(None, map(self.repository.problem_of, files)):
            raise BackupDamage(problem)
        return selected

    def _target(self, topology: Topology, saved: SavedKeyspace) -> RestoreTarget:
        name = check_name(saved.name if self.request.as_name is None else self.request.as_name, "keyspace")
        if self.request.replicas is not None:
            replicas = self.request.replicas
        elif name in topology.keyspaces and (self.request.replace or self.request.prefix or self.choice.losses):
            replicas = topology.keyspace_documents[name].replicas
        else:
            wanted = max(saved.replicas, topology.cluster.replicas if topology.cluster is not None else 1)
            limit = min(wanted, len(active_nodes(topology)))
            replicas = max((count for count in REPLICA_COUNTS if count <= limit), default=1)
            if name in topology.keyspaces:  # it must be empty, as `default` of a new cluster is
                replicas = max(min(replicas, saved.replicas), topology.keyspace_documents[name].replicas)
        state = next(each for each in self.choice.states if each.keyspace == saved.name)
        return RestoreTarget(
            name, saved, state.source, replicas, state=state, losses=self.choice.losses.get(saved.name, ())
        )

    def load_changes(self, targets: list[RestoreTarget]) -> None:
        if self.replay is not None and targets:
            names = [target.saved.name for target in targets if target.state and target.state.moment]
            self.replay.load(names, self.request.prefix or b"", self.cluster.on_progress, self.cluster.limits())

    def announce(self, topology: Topology, targets: list[RestoreTarget]) -> None:
        if self.request.on_plan is not None:
            cluster_id = topology.cluster.cluster_id if topology.cluster is not None else ""
            replaced = [each.name for each in targets if each.name in topology.keyspaces]
            created = [each.name for each in targets if each.name not in topology.keyspaces]
            plan = RestorePlan(
                backup=describe(self.manifest, []),
                cluster_id=cluster_id,
                replaced=replaced,
                created=created,
                prefix=self.request.prefix,
                only_lost=bool(self.choice.losses),
                is_moment=self.replay is not None,
                warnings=self.choice.warnings,
            )
            self.request.on_plan(plan)

    def report(self, error: ShardKVError) -> None:
        self.cluster.on_progress(Progress("copying", problem=error.message))

    @property
    def same_state(self) -> str:
        """The option that selects this backup or moment again. Empty: repeating the command is the only way."""
        if self.choice.backup is not None:
            return f"--id {self.manifest.id}"
        is_time = self.request.at is not None and not is_latest(self.request.at)
        return f"--at {format_time(self.manifest.taken_ms)}" if is_time else ""
