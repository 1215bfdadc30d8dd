"""The README's example and the tutorial, run command by command: what they show is what is printed."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from shardkv import Admin, Client
from tests.worlds.cluster import ClusterWorld, _has_ended, cluster_world
from tests.worlds.documents import DOCUMENTS, ROOT, console_steps, is_as_shown, matches
from tests.worlds.ports import kept_port
from tests.worlds.waiting import until

README = (ROOT / "README.md").read_text(encoding="utf-8")
GUIDE = (ROOT / "docs" / "getting-started.md").read_text(encoding="utf-8")

TUTORIAL = ROOT / "docs" / "tutorial"
PYTHON_BLOCKS = re.findall(r"^```python\n(.*?)^```", GUIDE, re.M | re.S)

AFTER_THE_EXAMPLE = """
try:
    db.transact(lambda tx: (refund(tx, "order:2026-03-01"), 1 / 0))
except ZeroDivisionError:
    print(db.get("order:2026-03-01"), db.get("balance:ann"), [job.payload for job in db.queue("refunds").take_many(9)])
"""
"""A second refund fails after its three writes, and must leave none of them."""

NOT_RUN = "pip install"
"""The environment of the test run is used as it is."""


@pytest.fixture
def world(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterWorld]:
    """A cluster whose number of nodes is the parameter, by default 1."""
    with cluster_world(tmp_path_factory.mktemp("readme"), f"--nodes={getattr(request, 'param', 1)}") as running:
        yield running


@pytest.mark.long
@pytest.mark.parametrize("world", [3], indirect=True)
def test_the_tutorial_prints_what_it_shows(world: ClusterWorld, tmp_path: Path) -> None:
    run_the_example(world.address, tmp_path)  # a reader may continue on the README's cluster
    binaries = Path(sys.executable).parent
    shutil.copytree(TUTORIAL, tmp_path, dirs_exist_ok=True)
    environment = {**os.environ, "SHARDKV_ROUTER": world.address, "PATH": f"{binaries}:{os.environ['PATH']}"}
    seen = 0
    for command, output in console_steps(GUIDE):
        if command.startswith(NOT_RUN):
            continue
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=60,
            check=False,
        )
        printed = re.sub(r"^(Waiting|Checking) for .*\n", "", done.stdout, flags=re.M)  # on a busy machine
        printed = printed.replace(world.address, "127.0.0.1:7400")
        assert is_as_shown(output, printed), f"{command} printed\n{printed}"
        seen += 1
    assert seen >= 10


def run_the_example(address: str, directory: Path) -> None:
    (code,) = re.findall(r"^```python\n(.*?)^```", README, re.M | re.S)
    assert len([line for line in code.splitlines() if line]) == 11
    shown = re.findall(r"(?m)^print\(.*  # (.*)$", code)
    code = code.replace("127.0.0.1:7400", address).replace("db.close()", f"{AFTER_THE_EXAMPLE}db.close()")
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=True)
    assert "ResourceWarning" not in done.stderr
    assert done.stdout.splitlines() == [*shown, "40 25 [{'refunded': 'order:2026-03-15'}]"]


def test_the_example_of_the_readme_runs(world: ClusterWorld, tmp_path: Path) -> None:
    run_the_example(world.address, tmp_path)


@pytest.mark.long
def test_the_example_survives_the_lost_node_that_the_readme_shows(tmp_path: Path) -> None:
    steps = list(console_steps(README.partition("\n## ")[0]))
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment.pop("SHARDKV_ROUTER", None)

    def run(script: str) -> str:
        command = ["bash", "-ec", script]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    port = kept_port()
    try:
        run(f"shardkv cluster up --detach --port {port}")
        run_the_example(f"127.0.0.1:{port}", tmp_path)
        printed = run("\n".join(command for command, _ in steps))
    finally:
        run("shardkv cluster down")
    assert matches("\n".join(output for _, output in steps), printed), printed
    assert "killed by signal 9" in (tmp_path / "shardkv-data" / "logs" / "launcher.log").read_text()


@contextmanager
def run_cluster_sh(clone: Path, port: int) -> Iterator[list[psutil.Process]]:
    """Yield the script's process, and all that it has started. Those that are left at the end get `kill -9`."""
    output = clone / "output"
    with output.open("w") as file:
        command = ["./run_cluster.sh", f"--port={port}"]
        script = psutil.Popen(command, cwd=clone, stdout=file, stderr=file, start_new_session=True)
    try:
        until(lambda: "is ready" in output.read_text() or script.poll() is not None, timeout_s=60)
        assert script.poll() is None, output.read_text()
        yield [script, *script.children(recursive=True)]
    finally:
        if script.poll() is None:
            processes = [script, *script.children(recursive=True)]
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            script.wait()
            until(lambda: all(map(_has_ended, processes)))


@pytest.mark.long
def test_a_reader_starts_the_cluster_and_finds_the_example_after_a_crash(tmp_path: Path) -> None:
    shutil.copy(ROOT / "run_cluster.sh", tmp_path)
    # Tests have no package index, so the script finds its environment installed. check_wheel.py does install one.
    installed = f'mkdir .venv; ln -s {sys.prefix}/bin .venv/; echo "$(cksum </dev/null) $PWD" >.venv/.shardkv-installed'
    subprocess.run(installed, shell=True, cwd=tmp_path, check=True)
    port = kept_port()
    address = f"127.0.0.1:{port}"

    with run_cluster_sh(tmp_path, port), Admin(address) as admin:
        assert len(admin.nodes()) == 3
        run_the_example(address, tmp_path)
        # The keys of the example are on several nodes.
        until(lambda: len({shard.node for shard in admin.shards() if shard.bytes}) > 1)

    with run_cluster_sh(tmp_path, port) as (script, *servers), Client(address, codec="json", timeout=60) as db:
        assert list(db.scan(prefix="order:")) == [(b"order:2026-03-01", 40), (b"order:2026-04-02", 70)]
        assert db.get("balance:ann") == 25
        os.killpg(script.pid, signal.SIGINT)  # Ctrl-C
        assert script.wait(60) == 0
        until(lambda: all(map(_has_ended, servers)))


FIRST_STEPS = "test_readme.py::test_a_reader_starts_the_cluster_and_finds_the_example_after_a_crash"
GUIDES = "cluster/test_recipes.py::test_a_section_does_what_it_shows"
CLAIMS = {
    "durable": [FIRST_STEPS],
    "ordered keys": [FIRST_STEPS],
    "transactions across shards": [FIRST_STEPS],
    "One install": [FIRST_STEPS, "check_wheel.py::check_tutorial"],
    "grows to many machines while it runs": ["deployment/test_story.py::test_from_one_machine_to_many"],
    "Tables": [GUIDES],
    "job queues": [GUIDES],
    "logs": [GUIDES],
    "watches and topics": [GUIDES],
    "caches of a fixed size": [
        "cluster/test_sizes.py::test_a_redis_database_is_a_cache_in_commands_metrics_and_backups"
    ],
    "Parquet in and out": [
        "shardkv/cli/test_import_arrow.py::test_the_program_in_the_guide",
        "shardkv/contrib/arrow/test_dataset.py::test_the_programs_of_the_guide",
    ],
    "Celery": ["shardkv/contrib/test_celery_workers.py::test_the_manual_shows_what_happens"],
    "Django's cache, tasks and Channels": [
        "shardkv/contrib/test_django.py::test_the_manual_shows_what_happens",
        "shardkv/contrib/test_django_tasks.py::test_the_manual_shows_what_happens",
        "shardkv/contrib/test_channels.py::test_the_manual_shows_what_happens",
    ],
    "Access from other languages": ["router/protocols/scripts/test_libraries.py::test_libraries_for_node"],
    "Redis client": ["router/protocols/test_recognizer.py::test_the_manual_prints_what_it_shows"],
}
"""The claims of the README's first screen, and the tests that do what a reader would do."""


def test_each_claim_of_the_first_screen_has_a_test() -> None:
    screen = " ".join(README.partition("\n## ")[0].split())
    highlighted = {link or bold for link, bold in re.findall(r"\[([^][]+)\]\(| \*\*(\w.*?),?\*\*", screen)}
    assert highlighted - CLAIMS.keys() == {"Backends", "shardkv is alpha."}
    for claim, tests in CLAIMS.items():
        assert claim in screen
        for file, name in (test.split("::") for test in tests):
            assert f"def {name}(" in (ROOT / "tests" / file).read_text(encoding="utf-8"), claim


@pytest.mark.parametrize("script", sorted(TUTORIAL.glob("*.py")), ids=lambda path: path.name)
def test_the_scripts_shown_are_the_scripts_shipped(script: Path) -> None:
    assert script.read_text(encoding="utf-8") in PYTHON_BLOCKS


def anchors(document: Path) -> set[str]:
    """What a link can name behind `#`: the headings, as GitHub spells them."""
    headings = re.findall(r"^#+ (.+)$", document.read_text(encoding="utf-8"), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_links_lead_somewhere(document: Path) -> None:
    for target, anchor in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", document.read_text(encoding="utf-8")):
        if not target.startswith("http"):
            page = document.parent / target if target else document
            assert page.exists(), f"{document.name} links to {target}, which is not there"
            assert not anchor or anchor in anchors(page), f"{document.name} links to {target}#{anchor}: no such heading"


@pytest.fixture(scope="module")
def sources() -> set[str]:
    """Every file of the project, by its path and by each end of that path."""
    folders = ("shardkv", "router", "node", "tests", "configs", "docs", "examples")
    files = [path.relative_to(ROOT) for folder in folders for path in (ROOT / folder).rglob("*.*")]
    files += [path.relative_to(ROOT) for path in ROOT.glob("*.*")]
    return {"/".join(path.parts[start:]) for path in files for start in range(len(path.parts))}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_files_that_are_named_exist(document: Path, sources: set[str]) -> None:
    named = re.findall(r"`(?:\./)?(\w[\w./@-]*\.(?:py|md|toml|sh|service))`", document.read_text(encoding="utf-8"))
    assert [name for name in named if name not in sources] == []
