"""Advice for the operator, as text and as data: in the status, in jobs, and in the `detail` of errors.

Invariant: the words of a step come from its fields, and an advice lists exactly the steps that its text contains.
Both structs are sent and stored as maps, so new fields need a default.
"""

import shlex
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from shardkv.errors import ShardKVError
from shardkv.public import public
lazy from shardkv.topology.view import Topology

_WORDS = {
    "wait": "wait",
    "retry": "try again",
    "start": "start {names}",
    "restart": "restart {names}",
    "stop": "stop {names}",
    "upgrade": "upgrade and restart {names}",
    "connect": "check the network to {names}",
    "free_disk": "free space on the disk of {names}",
    "wipe_directory": "start {names} on an empty data directory",
    "repair_store": "stop {names}, run `shardkv store repair DIR --replace` on its data directory, and start it again",
    "replace_machine": "run `shardkv host up ADDRESS --join cluster.join --replace {words}` on an empty machine",
    "correct_clock": "correct the clock of {names}",
    "accept_clock": "run `shardkv cluster recover --accept-clock {words}`",
    "recover": "run `shardkv cluster recover --accept-data-loss {words}`",
    "add_node": "run `shardkv cluster add-node`",
    "remove_node": "run `shardkv cluster remove-node {words}`",
    "remove_host": "run `shardkv cluster remove-node --host {quoted}`",
    "forget": "run `shardkv cluster forget {words}`",
    "rebalance": "run `shardkv cluster rebalance`",
    "enable_balance": "run `shardkv cluster settings auto_balance=true`",
    "grow_shards": "run `shardkv cluster settings split_node_parts=64`",
    "move_shard": "run `shardkv shard move {shard} {words}`",
    "set_replicas": "run `shardkv keyspace set {keyspace} --replicas {replicas}`",
    "drop_keyspace": "run `shardkv keyspace drop {keyspace}`",
    "raise_size": "run `shardkv keyspace set {keyspace} --max-size SIZE`",
    "start_launcher": "run `shardkv cluster restart launcher`",
    "read_log": "read `shardkv cluster logs {words}`",
    "resume_job": "run `shardkv job resume {job}`",
    "cancel_job": "run `shardkv job cancel {job}`",
    "restore": "run your `backup restore` command",
    "restore_lost": "run `shardkv backup restore LOCATION --lost`",
    "forget_loss": "run `shardkv cluster forget-loss {keyspace}`",
    "rebuild_hosts": "run `shardkv host rebuild-metadata` on every machine",
    "rebuild": "stop the cluster and run `shardkv meta rebuild DIR{accepted}`",
}
ACTIONS = frozenset(_WORDS)
_FORCED_REMOVAL = "run `shardkv cluster remove-node {words} --force --accept-data-loss {words}`"
_ADDITION_BY_HOST_UP = (
    "add a node (`shardkv host up ADDRESS --join cluster.join` on a new machine, or "
    "`shardkv host up ADDRESS --disk DIR` on one of the cluster)"
)
_WARNING = " (this gives up the only copy of some data)"

if TYPE_CHECKING:
    Action = Literal[
        "wait", "retry", "start", "restart", "stop", "upgrade", "connect", "free_disk", "wipe_directory",
        "correct_clock", "accept_clock", "recover", "add_node", "remove_node", "forget", "rebalance", "move_shard",
        "set_replicas", "drop_keyspace", "resume_job", "cancel_job", "restore", "rebuild", "restore_lost",
        "forget_loss", "enable_balance", "replace_machine", "grow_shards", "repair_store",
        "remove_host", "rebuild_hosts", "raise_size", "start_launcher", "read_log",
    ]  # fmt: skip
else:
    Action = str  # a program must be able to read the actions of a later version


@public("shardkv.admin")
class Step(msgspec.Struct, frozen=True, omit_defaults=True):
    """Something that the operator can do. `str(step)` is the instruction.

    The advice of the status has steps, and so has a job that is waiting or has failed. `shardkv.admin.advice_of(error)`
    returns those of an error. Never automate a step that has `destroys_only_copy`. Later releases may add actions to
    these:

    - `wait`: Nothing.
    - `retry`: Repeat the call. If the step has an `option`, set that argument to true.
    - `start`, `restart`, `stop`, `upgrade`: Do that with the processes in `names`. Start a node on the directory that
      it last used.
    - `connect`, `free_disk`, `correct_clock`: Repair the network, the disk space or the clock of these processes.
    - `wipe_directory`: Stop the node, and start it on an empty data directory.
    - `repair_store`: Stop the node, run `store repair --replace` on its data directory, and start it again.
    - `replace_machine`: Replace the machine whose address is in `names`.
    - `recover`, `accept_clock`: Run `cluster recover` with `--accept-data-loss` or `--accept-clock`.
    - `add_node`, `remove_node`, `forget`, `rebalance`: Run that command of `cluster`. If the step has
      `destroys_only_copy`, the removal must accept the loss.
    - `remove_host`: Run `cluster remove-node --host` for the machine in `names`.
    - `enable_balance`: Run `cluster settings auto_balance=true`.
    - `grow_shards`: Run `cluster settings split_node_parts=64`.
    - `move_shard`, `set_replicas`, `drop_keyspace`: Run `shard move`, `keyspace set` or `keyspace drop`.
    - `raise_size`: Run `keyspace set` with a larger `--max-size`.
    - `start_launcher`, `read_log`: Run `cluster restart launcher`, or `cluster logs` for the process in `names`.
    - `resume_job`, `cancel_job`: Run `job resume` or `job cancel`.
    - `restore`, `restore_lost`, `forget_loss`: Run `backup restore`, `backup restore --lost` or `cluster forget-loss`.
    - `rebuild`: Stop the cluster, and run `meta rebuild` with `--accept-data-loss` for each of `names`.
    - `rebuild_hosts`: Run `host rebuild-metadata` on every machine.
    """

    action: Action
    """What to do, such as start or rebalance."""
    names: list[str] = []
    """The nodes or other processes that it concerns. For `replace_machine`: the address of the machine."""
    keyspace: str = ""
    """The keyspace that it concerns, if any."""
    shard: int = 0
    """For `move_shard`: the id of the shard."""
    job: int = 0
    """For `resume_job` and `cancel_job`: the id of the job."""
    replicas: int = 0
    """For `set_replicas`: the new number of replicas."""
    option: str = ""
    """For `retry`: the name of an argument that must be true when the call is repeated."""
    destroys_only_copy: bool = False
    """Whether it gives up data that the cluster has nowhere else."""
    then: Step | None = None
    """A step that must follow this one."""
    by_host_up: bool = False
    """For `add_node`: the cluster has no launcher, so `host up` must add the node."""

    def __str__(self) -> str:
        is_forced = self.action == "remove_node" and self.destroys_only_copy
        template = _FORCED_REMOVAL if is_forced else _WORDS.get(self.action, self.action)
        if self.action == "add_node" and self.by_host_up:
            template = _ADDITION_BY_HOST_UP
        fields = msgspec.structs.asdict(self) | {"names": ", ".join(self.names), "words": " ".join(self.names)}
        fields["quoted"] = shlex.join(self.names)  # the name of a machine can be any text
        fields["accepted"] = "".join(f" --accept-data-loss {name}" for name in self.names)
        text = template.format_map(fields).rstrip() + (f" with {self.option}=True" if self.option else "")
        text += _WARNING if self.destroys_only_copy else ""
        return f"{text}, then {self.then}" if self.then else text


def node_addition(topology: Topology, *, then: Step | None = None) -> Step:
    """Return the step that adds a node to this kind of cluster."""
    return Step("add_node", then=then, by_host_up=topology.by_host_up)


@public("shardkv.admin")
class Advice(msgspec.Struct, frozen=True, omit_defaults=True):
    """A problem, and what to do about it."""

    text: str
    """The problem and its remedies, as sentences for the operator."""
    steps: list[Step] = []
    """The steps in the text. They are alternatives: take the first that is possible, then check again."""


Part = str | Step | Advice | tuple["Part", ...]


def advice(*parts: Part) -> Advice:
    """Join text, steps, other advice and tuples of these. A step that starts a sentence gets a capital letter."""
    text, steps = "", list[Step]()
    for part in _flattened(parts):
        if isinstance(part, Step):
            words = str(part)
            text += words[0].upper() + words[1:] if not text or text.endswith(". ") else words
            steps.append(part)
        elif isinstance(part, Advice):
            text += part.text
            steps += part.steps
        else:
            text += part
    return Advice(text, steps)


def _flattened(part: Part) -> list[str | Step | Advice]:
    return [each for inner in part for each in _flattened(inner)] if isinstance(part, tuple) else [part]


def refusal[E: ShardKVError](kind: type[E], message: str, *hint: Part, detail: dict[str, Any] | None = None) -> E:
    """Return an error with a hint of these parts, and their steps in `detail["steps"]`."""
    joined = advice(*hint)
    return kind(message, hint=joined.text, detail={**(detail or {}), "steps": msgspec.to_builtins(joined.steps)})


def advised(error: ShardKVError, *hint: Part) -> None:
    """Replace the hint of an error, and its steps."""
    joined = advice(*hint)
    error.hint, error.detail = joined.text, {**error.detail, "steps": msgspec.to_builtins(joined.steps)}


def advice_of(error: ShardKVError) -> Advice:
    """Return the text of an error, and the steps that it advises."""
    return Advice(str(error), msgspec.convert(error.detail.get("steps", []), list[Step]))
