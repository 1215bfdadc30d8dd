"""The options of the last start: how they are read, and which of them a new start continues with.

Invariants: a start that contradicts no option of the running processes adopts them as they are. Any other start has the
options and the file of the last one, unless it overrides or forgets them. But nothing that weakens security or
durability applies unless that start names it, or the file that sets it.
"""

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from shardkv.base.data_directory import is_locked
from shardkv.errors import ConfigError, StorageError
from shardkv.launcher.processes import find_running
from shardkv.launcher.resource_limits import restore_limits
from shardkv.launcher.state import FLAGS, ClusterFile, ClusterPaths, ProcessesFile, StartOptions, read_state
from shardkv.servers.config import Config, load_config
from shardkv.transport.address import is_loopback

CONFIG = "--config"
IN_CLUSTER_FILE = ("cluster.port", "cluster.secure")
"""The cluster keeps these itself. As options, they are needed only to override a remembered file again."""
SHAPE = frozenset(f"cluster.{name}" for name in ("nodes", "replicas", "partition", "shards", "split_at"))
"""In a remembered file, these say nothing: options or later commands may have given the cluster another shape."""
PORTS = ("cluster.port", "cluster.web_port")


def config_of(start: StartOptions) -> Config:
    """Return the configuration of a start, with its file as it is now. Raises ConfigError."""
    return load_config(start.config_file, start.options)


def arguments_of(layout: ClusterPaths, start: StartOptions) -> list[str]:
    """Return the arguments of `shardkv` that repeat a start."""
    return ["cluster", "up", "--existing", f"--data-dir={layout.directory}", *_flags(start)]


def _flags(start: StartOptions) -> list[str]:
    flags = [_flag(FLAGS[key], value) for key, value in start.options.items()]
    return flags if start.config_file is None else [_flag(CONFIG, start.config_file), *flags]


def _flag(name: str, value: object) -> str:
    return name if value is True else f"--no-{name[2:]}" if value is False else f"{name}={value}"


class NextStart(NamedTuple):
    config: Config
    config_file: str | None
    warnings: list[str]
    remembered: Sequence[str] = ()
    """The arguments that it takes from the last start."""


def next_start(config_file: str | None, options: Mapping[str, object], forget: Collection[str] = ()) -> NextStart:
    """Return what `cluster up` does with these options. `forget`: flags not to take from the last start.

    If it adopts the running processes, it also raises the resource limits of this process to those of their start.
    Raises ConfigError.
    """
    config = load_config(config_file, options)
    layout = ClusterPaths(config.cluster.data_dir)
    try:
        before = read_state(layout.processes_file, ProcessesFile)
        known = read_state(layout.cluster_file, ClusterFile)
        has_launcher = before is not None and is_locked(layout.lock)
    except StorageError:  # the launcher reports it, as it does a lock
        return NextStart(config, config_file, [])
    if before is None or known is None:
        return NextStart(config, config_file, [])
    last = before.start
    if has_launcher:  # it is replacing itself, and passes the keys of its file as options too
        return NextStart(replace(config, options=_passed(last)), config_file, [])
    if forget or _contradicts(config, config_file, last) or not find_running(layout):
        return _with_remembered(config, config_file, last, forget, was_secure=known.secure)
    given = config.options
    try:
        config = load_config(last.config_file, given | last.options | {"cluster.data_dir": str(layout.directory)})
    except ConfigError as error:
        error.hint = (
            "The running processes were started with that file. Correct it, or run `shardkv cluster down` first."
        )
        raise
    warnings = restore_limits(last.limits, may_lower=False)
    return NextStart(replace(config, options=_passed(last)), last.config_file, warnings)


def running_as_asked(config: Config, config_file: str | None) -> NextStart | None:
    """Return the start of the running launcher, with the shape that `config` asks for, for a repeated `cluster up`.

    None: no launcher runs, or its start had other options, a file that has changed since, or a weakness that this
    start does not repeat. Raises ConfigError and StorageError.
    """
    layout = ClusterPaths(config.cluster.data_dir)
    before = read_state(layout.processes_file, ProcessesFile) if is_locked(layout.lock) else None
    if before is None or _contradicts(config, config_file, last := before.start):
        return None
    if config_file is not None and os.path.getmtime(config_file) > os.path.getmtime(layout.lock):
        return None
    running = load_config(last.config_file, config.options | last.options | {"cluster.data_dir": str(layout.directory)})
    if not config.given.issuperset(_weakening(running, was_secure=False)):
        return None
    return NextStart(replace(running, given=running.given - (SHAPE - config.given)), last.config_file, [])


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


def _passed(start: StartOptions) -> dict[str, str | int | bool]:
    """Return the options of a start that came from its command line."""
    if start.passed is not None:
        return start.passed
    from_file = Config()
    with suppress(ConfigError):
        from_file = load_config(start.config_file)
    return {key: value for key, value in start.options.items() if value != _value(from_file, key)}


def _with_remembered(
    named: Config, config_file: str | None, last: StartOptions, forget: Collection[str], *, was_secure: bool
) -> NextStart:
    """Complete the configuration that a command names with the options and the file of the last start."""
    last_file, warnings = last.config_file if config_file is None and CONFIG not in forget else None, []
    if last_file and last.passed is None and not os.path.lexists(last_file):  # it may have been passed just once
        last_file, warnings = None, [f"The last start had {CONFIG}={last_file}, and that file is gone."]
    kept = {
        key: value
        for key, value in _passed(last).items()
        if key not in named.given and FLAGS[key] not in forget
        if key not in IN_CLUSTER_FILE or (last_file and value is not False)  # --no-secure weakens the file
    }
    if "--web" in forget:
        kept.pop("cluster.web_port", None)

    def load() -> Config:
        options = {**kept, **named.options, "cluster.data_dir": named.cluster.data_dir}
        try:
            return load_config(config_file or last_file, options, text=named.standard_input)
        except ConfigError as error:
            error.hint = (
                f"The last start had {' '.join(_flags(StartOptions(config_file=last_file, options=kept)))}. Correct "
                "that, or leave it out with --forget, as in `shardkv cluster up --forget config`."
            )
            raise

    dropped = {key: kept.pop(key) for key in _weakening(load(), was_secure=was_secure) if key in kept}
    config = load()
    config = replace(config, given=config.given - (SHAPE - named.given))
    if in_file := [key for key in _weakening(config, was_secure=was_secure) if key not in named.given]:
        error = ConfigError(
            [f"{key} weakens security or durability, so each start must ask for it." for key in in_file],
            where=f"{last_file}, the file of the last start",
        )
        error.hint = "Pass that file with --config again, or start without it: `shardkv cluster up --forget config`."
        raise error
    if dropped:
        warnings.append(
            f"The last start had {' '.join(_flags(StartOptions(options=dropped)))}, and this one does not: each start "
            "must repeat the options that weaken security or durability."
        )
    remembered = _flags(StartOptions(config_file=last_file, options=kept))
    return NextStart(config, config_file or last_file, warnings, remembered)


def _weakening(config: Config, *, was_secure: bool) -> list[str]:
    """Return the keys with which this configuration is less secure than the default or the cluster, or less durable."""
    is_secure = config.is_secure or (was_secure and "cluster.secure" not in config.given)
    weakens = {
        "cluster.bind": not is_secure and not is_loopback(config.cluster.bind),
        "cluster.secure": was_secure and "cluster.secure" in config.given and not config.cluster.secure,
        "cluster.insecure": config.cluster.insecure,
        "engine.durability": config.engine.durability != "always",
        "router.lua": config.router.lua is True,
    }
    return [key for key, is_weaker in weakens.items() if is_weaker]
