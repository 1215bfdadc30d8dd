"""`ClusterPlan`: the processes of a cluster on this machine, from its configuration and its earlier starts.

Invariant: a start never changes the shape of an existing cluster silently. Options that are not given are taken from
the first start; options that differ from it are rejected.
"""

import functools
import random
from pathlib import Path

import msgspec

from shardkv.base.extras import require_extras
from shardkv.base.interpreter import python_executable
from shardkv.base.names import check_name, is_name
from shardkv.base.units import counted, printable
from shardkv.errors import LaunchError
from shardkv.launcher.resource_limits import limits_of
from shardkv.launcher.sockets import free_port, socket_of
from shardkv.launcher.state import FLAGS, ClusterFile, ClusterPaths, ProcessesFile, StartOptions
from shardkv.servers.config import ClusterSection, Config, load_config
from shardkv.transport.address import format_address, is_loopback
lazy from shardkv.client.core.arguments import local_address

META = "meta"
WEB = "web"
WEB_HOST = "127.0.0.1"
"""The page stays on this machine wherever the routers listen."""
ANY_PORTS = (20_000, 32_000)
"""Range of the random port at which the search for a free one starts, so that two clusters rarely choose the same."""


class ProcessSpec(msgspec.Struct, frozen=True):
    """The name and command of one process."""

    name: str
    role: str
    command: tuple[str, ...]
    log: Path


class ClusterPlan(msgspec.Struct, frozen=True):
    """All settings that a launcher needs."""

    layout: ClusterPaths
    file: ClusterFile
    routers: int
    bind: str
    config: Config
    config_file: str | None
    nodes: tuple[str, ...]
    """Nodes to start, as of the last launcher. The metadata store may add or remove some later."""
    removed: tuple[str, ...]
    """Nodes that were removed from the cluster, and are not started again."""
    port_kept: bool
    """Whether the port is that of an earlier start, because none was given, and differs from the default."""
    web_port: int | None = None
    """Port of the status page; None: there is none."""

    @property
    def meta_address(self) -> str:
        return address_of(self.file, META)

    @property
    def address(self) -> str:
        """Address for clients on this machine."""
        return local_address(self.bind, self.file.port)


def address_of(file: ClusterFile, process: str) -> str:
    """Return the address at which other processes, and commands of the same user, reach a process."""
    return format_address(socket_of(file.sockets, process), 0)


def make_plan(
    config: Config,
    layout: ClusterPaths,
    known: ClusterFile | None,
    config_file: str | None,
    before: ProcessesFile | None = None,
    *,
    sockets: Path,
) -> ClusterPlan:
    """Return the plan for `config`. Raises LaunchError if it contradicts the shape of the existing cluster.

    `known`, `before`: the cluster and its processes, as recorded by an earlier start. `sockets`: folder for sockets.
    """
    section = config.cluster
    check_extras(config)
    nodes = _node_names(known.nodes if known is not None else section.nodes, before, layout)
    if known is not None:
        _check_shape(config, known, layout, len(nodes))
    port = section.port if known is None or "cluster.port" in config.given else known.port
    if port == 0:
        port = known.port if known is not None else free_port(section.bind, near=random.randint(*ANY_PORTS))
    shape = _shape_of(section) if known is None else known
    file = msgspec.structs.replace(shape, port=port, sockets=str(sockets), secure=section.secure)
    config_file = config_file and str(Path(config_file).absolute())
    removed = tuple(before.removed) if before is not None else ()
    port_kept = known is not None and "cluster.port" not in config.given and port != section.port
    web_port = _web_port(section, port, nodes)
    return ClusterPlan(
        layout, file, section.routers, section.bind, config, config_file, nodes, removed, port_kept, web_port
    )


def check_extras(config: Config) -> None:
    """Raise ShardKVError if this installation lacks an extra that the cluster needs."""
    needs = {
        "web": config.cluster.web,
        "tls": config.cluster.secure and not config.tls.cert_file,
    }
    require_extras(extra for extra, is_needed in needs.items() if is_needed)


def _web_port(section: ClusterSection, routers_port: int, nodes: tuple[str, ...]) -> int | None:
    if not section.web:
        return None
    if WEB in nodes:
        raise LaunchError(f"A node is named {WEB}, like the process of --web.", hint="Run `shardkv web` instead.")
    if section.web_port == routers_port:
        raise LaunchError(f"The routers use port {routers_port}.", hint="Choose another port with --web-port.")
    return section.web_port or free_port(WEB_HOST, near=routers_port + 1)


def _node_names(initial_count: int, before: ProcessesFile | None, layout: ClusterPaths) -> tuple[str, ...]:
    """Return the nodes of the first start, with later additions and removals as the last launcher recorded them."""
    names = [f"node-{number}" for number in range(1, initial_count + 1)]
    if before is not None:
        nodes = [record.name for record in before.processes if record.role == "node"]
        recorded = [name for name in nodes if is_name(name, "node") or _has_directory(layout, name)]
        names = [name for name in dict.fromkeys([*names, *recorded]) if name not in before.removed]
    return tuple(names)


def _has_directory(layout: ClusterPaths, node: str) -> bool:
    """Whether the node has run here. It is then started even if its name is no longer allowed."""
    return any(path.parent.name == node for path in layout.directory.glob("*/node.json"))


def _shape_of(section: ClusterSection) -> ClusterFile:
    split_at = sorted(set(section.split_at) - {""})
    return ClusterFile(
        nodes=section.nodes,
        partition=section.partition,
        shards=section.shards,
        split_at=split_at,
        port=0,
        replicas=section.replicas,
    )


def _check_shape(config: Config, known: ClusterFile, layout: ClusterPaths, nodes_now: int) -> None:
    requested, given = _shape_of(config.cluster), config.given
    where = f"The cluster in {layout.directory} was created with"
    if "cluster.nodes" in given and requested.nodes not in (known.nodes, nodes_now):
        now = f" and has {nodes_now} now" if nodes_now != known.nodes else ""
        raise LaunchError(
            f"{where} {counted(known.nodes, 'node')}{now}; --nodes does not change that.",
            hint="Omit it: once the cluster is up, `shardkv cluster add-node` and `shardkv cluster remove-node "
            "NAME` change it. Or choose another --data-dir.",
        )
    if "cluster.replicas" in given and requested.replicas != known.replicas:
        raise LaunchError(
            f"{where} {counted(known.replicas, 'replica')}; --replicas does not change that.",
            hint=f"Omit it: once the cluster is up, `shardkv cluster set-replicas {requested.replicas}` changes it.",
        )
    differs = {
        "partition": "cluster.partition" in given and requested.partition != known.partition,
        "shards": {"cluster.shards", "cluster.split_at"} & given and requested.shards != known.shards,
        "split_at": "cluster.split_at" in given and requested.split_at != known.split_at,
    }
    if any(differs.values()):
        split_at = f", split at {', '.join(known.split_at)}" if known.split_at else ""
        raise LaunchError(
            f"{where} partition {known.partition} and {counted(known.shards, 'shard')}{split_at}; "
            "these options apply only to a new cluster.",
            hint="Omit --partition, --shards and --split-at, or choose another --data-dir.",
        )


# Commands


def process_specs(plan: ClusterPlan) -> list[ProcessSpec]:
    """Return the processes of the cluster: the metadata process, the nodes, the routers and the web process."""
    nodes = [node_spec(plan, name) for name in plan.nodes]
    routers = [_router(plan, number) for number in range(1, plan.routers + 1)]
    return [_meta(plan), *nodes, *routers, *([_web(plan)] if plan.web_port else [])]


def _web(plan: ClusterPlan) -> ProcessSpec:
    return _spec(plan, WEB, "web", ["shardkv", "web"], ["--router", plan.meta_address, "--port", str(plan.web_port)])


def _meta(plan: ClusterPlan) -> ProcessSpec:
    file = plan.file
    data_dir = plan.layout.from_inside(plan.layout.data_of(META))
    arguments = ["--data-dir", data_dir, "--socket", socket_of(file.sockets, META)]
    arguments += ["--nodes", str(file.nodes), "--partition", file.partition, "--shards", str(file.shards)]
    if file.replicas > 1:
        arguments += ["--replicas", str(file.replicas)]
    printed = [printable(key.encode()) for key in file.split_at]  # an argument cannot contain a zero byte
    arguments += [word for key in printed for word in ("--split-at", key)] + ["--escaped"] * (printed != file.split_at)
    return _spec(plan, META, "meta", ["shardkv", "meta", "run"], arguments)


def node_spec(plan: ClusterPlan, name: str) -> ProcessSpec:
    """Return the command for a node on this machine. Raises InvalidArgument if the name is invalid."""
    engine, given = plan.config.engine, plan.config.given
    if not _has_directory(plan.layout, name):
        check_name(name, "node")
    data_dir = plan.layout.from_inside(plan.layout.data_of(name))
    arguments = ["--name", name, "--meta", plan.meta_address, "--data-dir", data_dir]
    arguments += ["--socket", socket_of(plan.file.sockets, name)]
    if "engine.memtable_bytes_max" in given:
        arguments += ["--memtable-bytes", str(engine.memtable_bytes_max)]
    if "engine.durability" in given:
        arguments += ["--durability", engine.durability]
    return _spec(plan, name, "node", ["shardkv_node", "run"], arguments)


def _router(plan: ClusterPlan, number: int) -> ProcessSpec:
    name = f"router-{number}"
    arguments = ["--name", name, "--meta", plan.meta_address, "--bind", plan.bind, "--port", str(plan.file.port)]
    arguments += ["--socket", socket_of(plan.file.sockets, name)]
    if not plan.config.cluster.secret_file:
        arguments += ["--secret-file", plan.layout.from_inside(plan.layout.secret)]
    if plan.routers > 1:
        arguments.append("--reuse-port")
    if plan.config.router.lua is True:
        arguments.append("--lua")
    elif plan.config.options.get("router.lua") is False:  # the router reads the file itself
        arguments.append("--no-lua")
    if _needs_insecure_option(plan):
        arguments.append("--insecure")
    return _spec(plan, name, "router", ["shardkv_router", "run"], arguments)


def _needs_insecure_option(plan: ClusterPlan) -> bool:
    """On loopback, the key in a file changes no command. So it can be set for a rolling restart."""
    if not is_loopback(plan.bind):
        return not plan.config.is_secure
    return plan.config.cluster.insecure and not load_config(plan.config_file).cluster.insecure


def start_options(plan: ClusterPlan) -> StartOptions:
    """Return the options with which another launcher gives its processes the same commands."""
    config = plan.config
    options: dict[str, str | int | bool | None] = {
        "cluster.bind": plan.bind,
        "cluster.port": plan.file.port,
        "cluster.routers": plan.routers,
        "cluster.secure": plan.file.secure,
        "cluster.insecure": config.cluster.insecure or None,
        "cluster.web": plan.web_port is not None,
        "cluster.web_port": plan.web_port,
        "router.lua": config.router.lua is True or config.options.get("router.lua"),  # as in `_router`
    }
    for name in ("memtable_bytes_max", "durability"):
        if f"engine.{name}" in config.given:
            options[f"engine.{name}"] = getattr(config.engine, name)
    chosen = {key: value for key, value in options.items() if value or (value is False and key in config.given)}
    passed = {key: value for key, value in config.options.items() if key in FLAGS}
    return StartOptions(config_file=plan.config_file, options=chosen, limits=limits_of(), passed=passed)


@functools.cache
def _python() -> str:
    """Return the interpreter for all processes. Raises LaunchError."""
    try:
        return python_executable()
    except FileNotFoundError as error:
        raise LaunchError(f"Cannot start a cluster: {error.strerror}.") from error


def _spec(plan: ClusterPlan, name: str, role: str, program: list[str], arguments: list[str]) -> ProcessSpec:
    log = plan.layout.log_of(name)
    common = ["--log-file", plan.layout.from_inside(log)]
    if plan.file.secure:
        common.append("--secure")
    if plan.config_file is not None:
        common += ["--config", plan.config_file]
    return ProcessSpec(name, role, (_python(), "-P", "-m", *program, *arguments, *common), log)
