"""Configuration: every problem at once, options over files, and shipped files that say the truth."""

import dataclasses
import io
import re
import tomllib
from pathlib import Path
from typing import Any, get_type_hints

import pytest

from shardkv.base.sizing import GROWING_OPTIONS
from shardkv.base.units import parse_size
from shardkv.errors import ConfigError
from shardkv.limits import Limits
from shardkv.servers.config import SECTIONS, Config, load_config
from shardkv_node.engine.options import Options

CONFIGS = Path(__file__).parents[3] / "configs"
SHIPPED = sorted(path.name for path in CONFIGS.glob("*.toml"))

DEFAULTS = {name: {key: getattr(kind(), key) for key in get_type_hints(kind)} for name, kind in SECTIONS.items()}


def problems_of(tmp_path: Path, text: str) -> list[str]:
    path = tmp_path / "c.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_config(path)
    assert str(path) in str(caught.value)
    return caught.value.problems


def test_nothing_given_is_all_defaults() -> None:
    assert load_config() == Config()
    assert load_config().cluster.nodes == 3


def test_options_win_over_the_file_and_none_is_not_set(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[cluster]\nnodes = 5\nport = 7500\n")
    config = load_config(path, {"cluster.nodes": 1, "cluster.port": None, "engine.memtable_bytes_max": 2048})
    assert (config.cluster.nodes, config.cluster.port, config.engine.memtable_bytes_max) == (1, 7500, 2048)
    assert config.given == {"cluster.nodes", "cluster.port", "engine.memtable_bytes_max"}


def test_all_mistakes_are_reported_at_once(tmp_path: Path) -> None:
    text = """
    [cluster]
    nodes = 0
    partitoin = "range"
    port = "7400"
    [enigne]
    workers = 1
    [engine]
    durability = "sometimes"
    [limits]
    key_bytes_max = -1
    """
    assert problems_of(tmp_path, text) == [
        "Unknown section [enigne]; did you mean [engine]?",
        "[cluster] nodes = 0: expected an integer of at least 1 and at most 256.",
        "[cluster] has no key 'partitoin'; did you mean 'partition'?",
        "[cluster] port = '7400': expected an integer of at least 0 and at most 65_535.",
        "[engine] durability = 'sometimes': expected one of 'always', 'interval', 'os'.",
        "[limits] key_bytes_max = -1: expected an integer of at least 1.",
    ]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[cluster\n", "not valid TOML"),
        ("cluster = 3\n", "cluster is a section"),
        ("[cluster]\nsplit_at = ['a']\n", "partition is 'hash'"),
        ("[cluster]\npartition = 'range'\nshards = 5\nsplit_at = ['a']\n", "split_at makes 2"),
        ("[limits]\nframe_bytes_max = 1000000\n", "frame_bytes_max = 1000000 is too small"),
        ("[engine]\nl0_stall_tables = 4\n", "l0_stall_tables = 4 must be above"),
        ("[engine]\nblock_bytes = 9223372036854775807\n", "at most 67_108_864"),
        ("[launcher]\nrestart_first_ms = 20000\n", "restart_first_ms = 20000 is above"),
        ("[cluster]\ninsecure = 1\n", "expected true or false"),
        ("[cluster]\nnodes = true\n", "expected an integer"),
        ("[router]\nzzz = 1\n", "Valid: 'park_ms'"),
    ],
)
def test_each_problem_says_what_would_be_right(tmp_path: Path, text: str, said: str) -> None:
    (problem,) = problems_of(tmp_path, text)
    assert said in problem


def test_a_removed_key_is_named_without_a_substitute() -> None:
    with pytest.raises(ConfigError) as raised:
        load_config(text=b"[engine]\nlevel1_bytes_max = 1024\nworkers = 2\n[router]\nwire_v1 = true\n")
    assert raised.value.problems == [
        "[engine] has no key 'level1_bytes_max' any more. Delete its line.",
        "[engine] workers = 2: expected an integer of at least 0 and at most 1.",
        "[router] has no key 'wire_v1' any more. Delete its line.",
    ]


def test_a_missing_and_a_binary_file_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nowhere\.toml:\n  - Cannot read the file: No such file"):
        load_config(tmp_path / "nowhere.toml")
    (tmp_path / "binary.toml").write_bytes(b"\xff\xd8")
    with pytest.raises(ConfigError, match="not UTF-8"):
        load_config(tmp_path / "binary.toml")


def test_sizes_may_have_units(tmp_path: Path) -> None:
    path = tmp_path / "c.toml"
    path.write_text("[engine]\nmemtable_bytes_max = '64M'\nscrub_bytes_per_s = '2MB'\n[limits]\nkey_bytes_max = '4K'\n")
    config = load_config(path)
    assert (config.engine.memtable_bytes_max, config.engine.scrub_bytes_per_s) == (64 << 20, 2_000_000)
    assert config.limits.key_bytes_max == 4096
    assert problems_of(tmp_path, "[engine]\nmemtable_bytes_max = '64 apples'\n") == [
        "[engine] memtable_bytes_max: '64 apples' is not a size. Write a number of bytes, or for example 64M or 1.5G."
    ]
    assert "at least 1_024" in problems_of(tmp_path, "[engine]\nmemtable_bytes_max = '1'\n")[0]


def test_a_dash_is_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[cluster]\nport = 7500\n")))
    config = load_config("-")
    assert (config.cluster.port, config.standard_input) == (7500, b"[cluster]\nport = 7500\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"[")))
    with pytest.raises(ConfigError, match="1 problem in standard input"):
        load_config("-")


def test_cuts_decide_the_number_of_shards() -> None:
    config = load_config(options={"cluster.partition": "range", "cluster.split_at": ["m", "", "m", "x"]})
    assert config.cluster.shards == 3


def test_a_new_cluster_has_at_most_65_536_shards() -> None:
    keys = [str(number) for number in range(1, 65_537)]
    assert load_config(options={"cluster.partition": "range", "cluster.split_at": keys[1:]}).cluster.shards == 65_536
    with pytest.raises(ConfigError, match="split_at makes 65,537 shards"):
        load_config(options={"cluster.partition": "range", "cluster.split_at": keys})


def test_the_engine_section_is_the_options_of_the_engine() -> None:
    theirs = {field.name: field.default for field in dataclasses.fields(Options)}
    limits = {field.name for field in dataclasses.fields(Limits)}
    assert DEFAULTS["engine"] == {name: value for name, value in theirs.items() if name not in limits}


def in_bytes(key: str, value: Any) -> Any:
    """The value of a key, whose size may have a unit."""
    return parse_size(value) if isinstance(value, str) and "bytes" in key.split("_") else value


def with_all_keys(path: Path) -> str:
    """The text of a file, in which the keys that are commented out are set."""
    return re.sub(r"(?m)^# (\w+ = \S+)$", r"\1", path.read_text())


def documented(path: Path) -> dict[tuple[str, str], Any]:
    """(section, key) -> the default that the comment above the key states."""
    found: dict[tuple[str, str], Any] = {}
    section, comment = "", ""
    for line in with_all_keys(path).splitlines():
        if header := re.fullmatch(r"\[(\w+)\]", line):
            section = header[1]
        elif line.startswith("#"):
            comment += line.removeprefix("#")
            continue
        elif key := re.match(r"(\w+) = ", line):
            stated = re.search(r"Default: (.+)\.$", comment)
            assert stated, f"{path.name}: {key[1]} has no comment that states its default"
            found[section, key[1]] = in_bytes(key[1], tomllib.loads(f"default = {stated[1]}")["default"])
        comment = ""
    return found


@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_files_load_and_state_the_real_defaults(name: str) -> None:
    load_config(CONFIGS / name)
    real = DEFAULTS
    stated = documented(CONFIGS / name)
    assert stated == {(section, key): real[section][key] for section, key in stated}
    in_file = tomllib.loads(with_all_keys(CONFIGS / name))
    assert set(stated) == {(section, key) for section, table in in_file.items() for key in table}


def test_the_one_machine_file_holds_every_key_at_its_default() -> None:
    found = tomllib.loads(with_all_keys(CONFIGS / "one-machine.toml"))
    assert {
        name: {key: in_bytes(key, value) for key, value in section.items()} for name, section in found.items()
    } == DEFAULTS


@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_files_let_the_limits_grow(name: str) -> None:
    growing = {f"engine.{key}" for key in (*GROWING_OPTIONS, "open_files_max")} | {"launcher.ready_timeout_ms"}
    assert not growing & load_config(CONFIGS / name).given


def test_all_four_purposes_are_shipped() -> None:
    assert SHIPPED == ["durability.toml", "one-machine.toml", "range.toml", "several-machines.toml"]
