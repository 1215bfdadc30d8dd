"""The configuration: typed sections from a TOML file and command-line options, which take precedence.

    [cluster]   what `shardkv cluster up` and `shardkv meta run` create
    [metadata]  the metadata store of `shardkv meta run`
    [tls]       encryption of all TCP connections
    [auth]      whether clients must log in
    [engine]    a node's storage engine
    [node]      the node program
    [router]    the router program
    [limits]    limits on requests and connections (limits.py)
    [launcher]  supervision of the processes
    [logs]      the log file of each process

Every key has a default here; the files in `configs/` explain them. The name of a key contains its unit: `bytes`, which
also takes a size with a unit ("64M"), or `ms`. A key that ends in `_dir` or `_file` is a path, and may start with `~`.

Invariant: a Config is always valid. All problems of a file are reported together, each with its location.
"""

import os
import sys
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal
lazy import difflib
lazy import tomllib

import msgspec

from shardkv.base.paths import expand_home
from shardkv.base.sizing import FIRST_SHARDS
from shardkv.base.text_files import unicode_encoding
from shardkv.base.units import parse_size
from shardkv.errors import ConfigError
from shardkv.limits import KIB, MIB, SHARDS_MAX, Count, Limits
from shardkv.servers.config_rules import broken_rules

STANDARD_INPUT = "-"
"""In place of the path of a configuration file."""
FILE_BYTES_MAX = 16 * MIB
"""Enough for the split keys of the largest keyspace."""
SECURE_FILES = ("tls/ca.pem", "tls/cert.pem", "tls/key.pem")
"""The CA, certificate and key of `cluster up --secure`, relative to the working directory of its processes."""
REMOVED_KEYS = frozenset({"engine.level1_bytes_max", "engine.level_multiplier", "router.wire_v1"})
"""Stored files may still have these. The key with the closest name is no substitute for them."""

Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]
Tables = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Bytes = Annotated[int, msgspec.Meta(ge=KIB, le=1 << 50)]
BytesOrNone = Annotated[int, msgspec.Meta(ge=0, le=1 << 50)]
Compression = Literal["none", "lz4", "zstd"]
Duration = Annotated[int, msgspec.Meta(ge=0, le=86_400_000)]


class ClusterSection(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster on this machine. `partition`, `shards` and `split_at` describe how `default` is created."""

    nodes: Annotated[int, msgspec.Meta(ge=1, le=256)] = 3
    replicas: Literal[1, 3, 5] = 1
    routers: Annotated[int, msgspec.Meta(ge=1, le=64)] = 1
    partition: Literal["hash", "range"] = "hash"
    shards: Annotated[int, msgspec.Meta(ge=1, le=SHARDS_MAX)] = FIRST_SHARDS["hash"]
    split_at: list[str] = []
    data_dir: Annotated[str, msgspec.Meta(min_length=1)] = "shardkv-data"
    bind: Annotated[str, msgspec.Meta(min_length=1)] = "127.0.0.1"
    port: Port = 7400
    advertise: str = ""
    insecure: bool = False
    secure: bool = False
    secret_file: str = ""
    web: bool = False
    web_port: Port = 7480
    zone: str = ""
    read_leases: bool = False
    gather_primaries: bool = False
    """The values with which the cluster settings of these two names start."""


class MetadataSection(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata store. `shardkv.servers.metadata.store` describes the values of `store`."""

    store: Annotated[str, msgspec.Meta(min_length=1)] = "embedded"
    lease_ms: Annotated[int, msgspec.Meta(ge=2_000, le=600_000)] = 5_000
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    """For an `etcds://` store: the CA of etcd, and the client certificate and key to present to it."""
    etcd_zones: dict[str, str] = {}
    """The zones of etcd's members, by name, for those that share no address with a process of the cluster."""


class TlsSection(msgspec.Struct, frozen=True, kw_only=True):
    """TLS on the ports of a process, and to other processes. It is off without a `cert_file`."""

    cert_file: str = ""
    key_file: str = ""
    ca_file: str = ""
    name: Annotated[str, msgspec.Meta(min_length=1)] = "shardkv"
    """A host name in every certificate of the cluster. Processes check it instead of the address that they dialed."""
    mode: Literal["accept", "prefer", "require"] = "require"
    """accept: listen for TLS and plain text. prefer: also connect with TLS. require: also refuse plain text."""


class AuthSection(msgspec.Struct, frozen=True, kw_only=True):
    """Users. This is configuration, so that a metadata store that has lost its users never means open access."""

    required: bool = False
    anonymous: bool = True
    """With `required`: whether clients without a login have the rights of the user `anonymous`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineSection:
    """How a node's storage engine writes, caches and compacts. The options are not stored: each start can use others.

    The defaults suit a few GB of data. On a node, four of them grow with the data unless they are set: see sizing.py.
    """

    durability: Literal["always", "interval", "os"] = "always"
    """When a write is acknowledged. always: after the log was synced, so it survives a power failure. interval: after
    the log was written; it is synced every `sync_interval_ms`. os: after the log was written; the operating system
    decides when to sync. With all three, writes survive a crash of the process. Change it only if you can lose the last
    writes."""
    sync_interval_ms: Annotated[int, msgspec.Meta(ge=1, le=60_000)] = 200
    """With durability "interval": the time between syncs, and so how much a power failure can lose."""
    memtable_bytes_max: Bytes = 64 * MIB
    """Total size of the active memtables at which they are flushed. Smaller values give more, smaller tables."""
    frozen_memtables_max: Tables = 2
    """Sets of memtables that can wait for their flush before writers have to wait. Limits memory. Keep the default."""
    block_cache_bytes: BytesOrNone = 64 * MIB
    """Memory for decoded blocks and rows. Increase it if the working set is larger and memory is available."""
    block_bytes: Annotated[int, msgspec.Meta(ge=128, le=64 * MIB)] = 3 * KIB
    """Size of a data block before compression. Blocks of large rows are up to twice as large. Keep the default."""
    table_bytes_max: Bytes = 32 * MIB
    """Size at which a table is finished and the next one started. Keep the default."""
    upper_compression: Compression = "lz4"
    """Compression of new tables and the upper levels: none, lz4 or zstd."""
    bottom_compression: Compression = "zstd"
    """Compression of the last level, which has most of the data: none, lz4 or zstd."""
    filter_bits_per_key: Annotated[int, msgspec.Meta(ge=0, le=64)] = 10
    """Size of the filters; 0: no filters. Change it only if all keys that are read exist."""
    l0_compaction_trigger: Tables = 4
    """Number of flushed tables of a tablet that starts a compaction. Keep the default."""
    l0_slow_tables: Tables = 8
    """Number of flushed tables of a tablet that slows down writes, more with each further table. Keep the default."""
    l0_stall_tables: Annotated[int, msgspec.Meta(ge=2, le=1 << 20)] = 12
    """Number of flushed tables of a tablet at which writers wait for compaction. Keep the default."""
    compaction_bytes_max: Bytes = 128 * MIB
    """Approximate input of one compaction; larger ones are divided into several. Keep the default."""
    compaction_bytes_per_s: BytesOrNone = 0
    """Maximum write rate of compactions; 0: no limit. Lower it if compactions disturb a slow disk. It does not apply
    once `l0_slow_tables` is reached, or with `workers` = 0."""
    disk_reserve_bytes: BytesOrNone = 256 * MIB
    """With less free disk space than this, only deletes are accepted. Compaction needs the space."""
    scrub_bytes_per_s: BytesOrNone = 1 * MIB
    """Rate at which tables are re-read in the background, at most once an hour, to detect damage; 0: off. The default
    reads 86 GB a day."""
    workers: Annotated[int, msgspec.Meta(ge=0, le=1)] = 1
    """Number of processes for flushes, and as many for compactions, and for splits and merges. They exit when idle.
    0: that work runs inside the caller, which waits for it."""
    open_files_max: Annotated[int, msgspec.Meta(ge=8, le=1 << 20)] = 256
    """Number of tables kept open for reading. Stay well below the file limit of the process."""
    manifest_bytes_max: Bytes = 4 * MIB
    """Size at which the manifest is replaced by a new one, once it has also doubled. Keep the default."""


READ_LEASE_MS_MAX = 500
"""The length of leases with the cluster setting `read_leases`: two heartbeats, so that these renew them. A longer lease
would gain nothing, and delay failovers."""


class NodeSection(msgspec.Struct, frozen=True, kw_only=True):
    """The node program. The first three limits grow beyond their defaults, unless they are set."""

    fence_abort_ms: Annotated[int, msgspec.Meta(ge=100, le=600_000)] = 2_000
    replication_log_bytes: BytesOrNone = 1024 * MIB
    replication_log_ms: Annotated[int, msgspec.Meta(ge=0)] = 3_600_000
    read_lease_ms: Annotated[int, msgspec.Meta(ge=0, le=READ_LEASE_MS_MAX)] = 0
    """For how long one round trip to the followers confirms further reads. 0: each read needs its own, and no guarantee
    depends on the speed of clocks. Unless set, the cluster setting `read_leases` decides. See docs/replication.md."""
    history_bytes: BytesOrNone = 1024 * MIB
    """Maximum size of the changes that the node keeps for watches, in all of its replicas. 0 refuses watches."""
    memory_bytes: BytesOrNone = 0
    """Memory that memtables, cache and buffers follow. 0: the node's share of its machine and control group."""


class RouterSection(msgspec.Struct, frozen=True, kw_only=True):
    """The router program. The defaults suit a single machine."""

    park_ms: Duration = 10_000
    """Maximum time a request waits for an unavailable shard before it fails with ShardUnavailable. Its own deadline may
    be earlier. Shorter: clients learn of a dead node sooner. Longer: they survive slower restarts."""
    parked_bytes_max: BytesOrNone = 64 * MIB
    """Maximum size of all waiting requests. Further ones fail immediately with Overloaded."""
    page_bytes_max: Bytes = MIB
    """Maximum size of a page of a scan through this router, whatever the client requests."""
    redis: bool = True
    """Serve Redis clients."""
    redis_atomic: bool = True
    """Make MULTI, MSET, MGET, DEL and EXISTS atomic across shards. If false, they are atomic per shard, and faster."""
    json_lines: bool = True
    """Serve clients that send one JSON object per line."""
    command_timeout_ms: Annotated[int, msgspec.Meta(ge=1, le=3_600_000)] = 5_000
    """Deadline of each read and write of a Redis or JSON client. Keep it within the client's own timeout."""
    lua: bool | Literal["owner"] = "owner"
    """Which Redis clients may run Lua scripts. "owner": those of the cluster's owner; others only the scripts of
    redis-py's lock and django-redis's counters. true: all. false: none."""
    lua_workers: Annotated[int, msgspec.Meta(ge=1, le=256)] = 4
    """Maximum number of processes that run scripts, for each router."""
    lua_time_ms: Annotated[int, msgspec.Meta(ge=1, le=3_600_000)] = 1_000
    """Maximum CPU time of one run of a script."""
    lua_memory_bytes: Annotated[int, msgspec.Meta(ge=4 * MIB, le=1 << 40)] = 128 * MIB
    """Maximum memory of a script, including garbage that Lua has not collected yet."""


class LauncherSection(msgspec.Struct, frozen=True, kw_only=True):
    """The supervision of processes by `shardkv cluster up`."""

    ready_timeout_ms: Duration = 30_000
    stop_grace_ms: Duration = 10_000
    restart_first_ms: Annotated[int, msgspec.Meta(ge=1, le=60_000)] = 100
    restart_most_ms: Annotated[int, msgspec.Meta(ge=1, le=600_000)] = 10_000
    crash_loop_starts: Count = 5
    crash_loop_window_ms: Duration = 60_000


class LogsSection(msgspec.Struct, frozen=True, kw_only=True):
    """The log file of each process."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    bytes_max: Annotated[int, msgspec.Meta(ge=4 * KIB, le=1 << 50)] = 8 * MIB
    files_kept: Annotated[int, msgspec.Meta(ge=0, le=1_000)] = 3


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """All sections. `given` names the keys that were set ("cluster.port"), as against left at their defaults.

    `options`: the keys that override the file.

    `standard_input`: the file's text, if it came from there, where it can be read only once.
    """

    cluster: ClusterSection = ClusterSection()
    metadata: MetadataSection = MetadataSection()
    tls: TlsSection = TlsSection()
    auth: AuthSection = AuthSection()
    engine: EngineSection = EngineSection()
    node: NodeSection = NodeSection()
    router: RouterSection = RouterSection()
    limits: Limits = Limits()
    launcher: LauncherSection = LauncherSection()
    logs: LogsSection = LogsSection()
    given: frozenset[str] = frozenset()
    options: dict[str, Any] = {}
    standard_input: bytes = b""

    @property
    def requires_users(self) -> bool:
        return self.auth.required or self.cluster.secure

    @property
    def is_secure(self) -> bool:
        """Whether clients need both TLS and a login."""
        return self.cluster.secure or (self.auth.required and bool(self.tls.cert_file) and self.tls.mode == "require")


SECTIONS: dict[str, type[Any]] = {
    name: kind
    for name, kind in typing.get_type_hints(Config).items()
    if name not in ("given", "options", "standard_input")
}


def load_config(
    path: str | Path | None = None, options: Mapping[str, object] | None = None, *, text: bytes = b""
) -> Config:
    """Return the configuration in the file `path`, overridden by `options`. A path of "-" is standard input.

    `options` maps "section.key" to a value; None means not set. `text`: the file's text, if it was read already.
    Raises ConfigError with all problems.
    """
    problems: list[str] = []
    text = text or (_read_text(path) if path is not None else b"")
    where = "the options" if path is None else "standard input" if path == STANDARD_INPUT else str(path)
    tables = _parse_tables(text, where, problems) if text else {}
    options = {name: value for name, value in (options or {}).items() if value is not None}
    for name, value in options.items():
        section, _, key = name.partition(".")
        tables.setdefault(section, {})[key] = value
    sections = {name: _section(name, kind, tables.get(name, {}), problems) for name, kind in SECTIONS.items()}
    given = frozenset(f"{name}.{key}" for name, table in tables.items() for key in table)
    config = Config(**sections, given=given, options=options, standard_input=text if path == STANDARD_INPUT else b"")
    if not problems:
        problems += broken_rules(config)
    if problems:
        raise ConfigError(problems, where=where)
    if config.cluster.replicas > config.cluster.nodes:
        cluster = msgspec.structs.replace(config.cluster, nodes=config.cluster.replicas)
        config = msgspec.structs.replace(config, cluster=cluster)
    if split_count := len(set(config.cluster.split_at) - {""}):
        return msgspec.structs.replace(config, cluster=msgspec.structs.replace(config.cluster, shards=split_count + 1))
    if "cluster.shards" in given:
        return config
    cluster = msgspec.structs.replace(config.cluster, shards=FIRST_SHARDS[config.cluster.partition])
    return msgspec.structs.replace(config, cluster=cluster)


# Reading


def _read_text(path: str | Path) -> bytes:
    if path == STANDARD_INPUT:
        return sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    try:
        with open(path, "rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError([f"Cannot read the file: {error.strerror}."], where=str(path)) from error


def _parse_tables(text: bytes, where: str, problems: list[str]) -> dict[str, dict[str, Any]]:
    if len(text) > FILE_BYTES_MAX:
        raise ConfigError([f"The file is larger than {FILE_BYTES_MAX // MIB} MiB. Pass a TOML file."], where=where)
    try:
        document = tomllib.loads(text.decode(unicode_encoding(text)))
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise ConfigError([f"The file is not UTF-8 text in line {line}. Save it as UTF-8."], where=where) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError([f"The file is not valid TOML: {error}."], where=where) from error
    tables = {}
    for name, table in document.items():
        if name not in SECTIONS:
            problems.append(f"Unknown section [{name}]{_suggestion(name, SECTIONS, '[{}]')}")
        elif not isinstance(table, dict):
            problems.append(f"{name} is a section. Write [{name}], and its keys on the lines below.")
        else:
            tables[name] = table
    return tables


def _section(name: str, kind: type[Any], table: Mapping[str, Any], problems: list[str]) -> Any:
    """Build a section from its table. Invalid values are added to `problems` and replaced by their defaults."""
    types = typing.get_type_hints(kind, include_extras=True)
    values: dict[str, Any] = {}
    for key, value in table.items():
        if key not in types:
            advice = " any more. Delete its line." if f"{name}.{key}" in REMOVED_KEYS else _suggestion(key, types)
            problems.append(f"[{name}] has no key {key!r}{advice}")
            continue
        try:
            if isinstance(value, str) and "bytes" in key.split("_"):
                value = parse_size(value)
            elif isinstance(value, str) and key.endswith(("_dir", "_file")):
                value = _path(value)
            values[key] = msgspec.convert(value, types[key])
        except msgspec.ValidationError as error:
            problems.append(f"[{name}] {key} = {value!r}: {_expected(types[key], error)}.")
        except ValueError as error:
            problems.append(f"[{name}] {key}: {error}")
    return kind(**values)


def _path(text: str) -> str:
    """Check and expand a path. Raises ValueError with a sentence."""
    try:
        if b"\0" in os.fsencode(text):
            raise ValueError("A path cannot contain NUL.")
    except UnicodeEncodeError:
        raise ValueError(f"This locale cannot spell {text!a}. Use a UTF-8 locale, or set PYTHONUTF8=1.") from None
    return expand_home(text)


def _suggestion(wrong: str, known: Iterable[str], form: str = "{!r}") -> str:
    """Return a suffix for an error message, with the closest known name, or all of them if none is close."""
    known = list(known)
    near = difflib.get_close_matches(wrong, known, n=1)
    if near:
        return f"; did you mean {form.format(near[0])}?"
    return f". Valid: {', '.join(form.format(name) for name in known)}."


_WORDS = {
    "`int`": "an integer",
    "`str`": "a string",
    "`bool`": "true or false",
    "`array`": "a list",
    "`object`": "a table",
}


def _expected(kind: Any, error: msgspec.ValidationError) -> str:
    """Describe the expected value."""
    if kind == bool | Literal["owner"]:
        return 'expected true, false or "owner"'
    choices = typing.get_args(kind) if typing.get_origin(kind) is Literal else ()
    if choices:
        return f"expected one of {', '.join(repr(choice) for choice in choices)}"
    if typing.get_origin(kind) is Annotated:
        base, meta = typing.get_args(kind)
        bounds = [f"at least {meta.ge:_}"] if meta.ge is not None else []
        bounds += [f"at most {meta.le:_}"] if meta.le is not None else []
        if base is int:
            return f"expected an integer of {' and '.join(bounds)}"
        return "expected a string that is not empty"
    reason = str(error)
    for word, words in _WORDS.items():
        reason = reason.replace(word, words)
    return reason[0].lower() + reason[1:]
