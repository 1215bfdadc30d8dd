"""The options of the last start: how they are read, when a new start continues with them, and what it warns of.

Invariant: a start that contradicts no option of the running processes adopts them as they are. After a full stop, only
the port and --secure are remembered, and each other option that a start drops gets a warning.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.errors import ConfigError, StorageError
from shardkv.launcher.processes import find_running
from shardkv.launcher.resource_limits import restore_limits
from shardkv.launcher.state import ClusterFile, ClusterPaths, ProcessesFile, StartOptions, read_state
from shardkv.platform.data_directory import is_locked
from shardkv.server.config import Config, load_config

FLAGS = {
    "cluster.bind": "--bind",
    "cluster.port": "--port",
    "cluster.routers": "--routers",
    "cluster.secure": "--secure",
    "cluster.insecure": "--insecure",
    "cluster.web": "--web",
    "cluster.web_port": "--web-port",
    "engine.memtable_bytes_max": "--memtable-bytes",
    "engine.durability": "--durability",
    "router.lua": "--lua",
}
"""The options of `cluster up` that the commands of its processes depend on. Others, such as --read-leases, are not
repeated: that would undo what was changed since."""
REMEMBERED = ("cluster.port", "cluster.secure")
PORTS = ("cluster.port", "cluster.web_port")


def last_start(file: ProcessesFile) -> StartOptions:
    """Return the options of the launcher that wrote this file. Before 0.10.0, they stand only in its commands."""
    if file.start is not None:
        return file.start
    words = [word for record in file.processes if record.role in ("node", "router") for word in record.command]
    values = dict(pairwise(words))
    options: dict[str, str | int | bool] = {"cluster.bind": file.bind}
    if "--port" in values:
        options["cluster.port"] = int(values["--port"])
    if routers := sum(record.role == "router" for record in file.processes):
        options["cluster.routers"] = routers
    if file.web_port:
        options |= {"cluster.web": True, "cluster.web_port": file.web_port}
    options |= {key: True for key in ("cluster.secure", "cluster.insecure", "router.lua") if FLAGS[key] in words}
    for key in ("engine.memtable_bytes_max", "engine.durability"):
        if (text := values.get(FLAGS[key])) is not None:
            options[key] = int(text) if text.isdigit() else text
    return StartOptions(config_file=values.get("--config"), options=options)


def config_of(start: StartOptions) -> Config:
    """Return the configuration of a start, with its file as it is now. Raises ConfigError."""
    return load_config(start.config_file, start.options)


def arguments_of(layout: ClusterPaths, start: StartOptions) -> list[str]:
    """Return the arguments of `shardkv` that repeat a start."""
    return ["cluster", "up", "--existing", f"--data-dir={layout.directory}", *_flags(start)]


def _flags(start: StartOptions) -> list[str]:
    flags = [_flag(FLAGS[key], value) for key, value in start.options.items()]
    return flags if start.config_file is None else [f"--config={start.config_file}", *flags]


def _flag(name: str, value: object) -> str:
    return name if value is True else name.replace("--", "--no-") if value is False else f"{name}={value}"


class NextStart(NamedTuple):
    config: Config
    config_file: str | None
    warnings: list[str]


def next_start(config_file: str | None, options: Mapping[str, object]) -> NextStart:
    """Return what `cluster up` does with these options. Raises ConfigError.

    If it continues the last start, it also raises the resource limits of this process to those of that start.
    """
    config = load_config(config_file, options)
    layout = ClusterPaths(config.cluster.data_dir)
    try:
        before = None if is_locked(layout.lock) else read_state(layout.processes_file, ProcessesFile)
        is_known = before is not None and read_state(layout.cluster_file, ClusterFile) is not None
    except StorageError:  # the launcher reports it, as it does a lock
        return NextStart(config, config_file, [])
    if before is None or not is_known:
        return NextStart(config, config_file, [])
    last = last_start(before)
    if _contradicts(config, config_file, last) or not find_running(layout):
        return NextStart(config, config_file, _warnings(config, config_file, last))
    given = {key: value for key, value in options.items() if value is not None}
    try:
        config = load_config(last.config_file, given | last.options | {"cluster.data_dir": str(layout.directory)})
    except ConfigError as error:
        error.hint = (
            "The running processes were started with that file. Correct it, or run `shardkv cluster down` first."
        )
        raise
    return NextStart(config, last.config_file, restore_limits(last.limits, may_lower=False))


def _value(config: Config, key: str) -> object:
    section, name = key.split(".")
    return getattr(getattr(config, section), name)


def _contradicts(config: Config, config_file: str | None, last: StartOptions) -> bool:
    if config_file is not None and str(Path(config_file).absolute()) != last.config_file:
        return True
    for key in config.given & FLAGS.keys():
        value = _value(config, key)
        is_any_port = key in PORTS and value == 0 and key in last.options
        if not is_any_port and value != last.options.get(key, "owner" if key == "router.lua" else False):
            return True
    return False


def _warnings(config: Config, config_file: str | None, last: StartOptions) -> list[str]:
    dropped = {
        key: value
        for key, value in last.options.items()
        if key not in config.given and key not in REMEMBERED and value != _value(config, key)
    }
    warnings = []
    if flags := _flags(replace(last, options=dropped, config_file=None if config_file else last.config_file)):
        warnings.append(
            f"The last start had {' '.join(flags)}, and this one does not. To keep that, stop the cluster, and repeat "
            "those options."
        )
    return warnings
