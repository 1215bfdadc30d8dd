"""The switches of the Helm chart, and the extras of its image."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from shardkv.base.memory import REQUEST_VARIABLE
from shardkv.host.helm_hooks import CONFIG_VARIABLE
from tests.router.protocols.peers import needs

PROJECT = Path(__file__).parents[2]
SWITCHES = {"backup.follow": "kv-follow", "backup.verify": "run verify", "web.enabled": "kv-web"}


def render(*options):
    command = ["helm", "template", "kv", PROJECT / "configs/helm/shardkv", "--set", "image=a,backup.location=s3://b"]
    return subprocess.run([*command, *options], capture_output=True, text=True, check=False)


@needs("helm")
@pytest.mark.long
@pytest.mark.parametrize(("name", "sign"), SWITCHES.items())
def test_a_switch_means_the_same_as_a_string(name, sign):
    for option in ("--set", "--set-string"):
        for value in ("true", "false", "False"):
            rendered = render(option, f"{name}={value}")
            assert rendered.returncode == 0, rendered.stderr
            assert (sign in rendered.stdout) == (value == "true")
    assert f"{name} must be true or false" in render("--set", f"{name}=flase").stderr
    assert (sign in render().stdout) == (name != "backup.follow")


@needs("helm")
@pytest.mark.long
@pytest.mark.parametrize(("key", "code"), [("redis", 0), ("wire_v1", 2)])
@pytest.mark.parametrize("program", ["shardkv helm-hook", "shardkv.host.helm_hooks"], ids=["today", "chart of 0.11.0"])
def test_a_job_checks_the_configuration_before_an_upgrade(key, code, program):
    assert "kv-config" not in render().stdout
    documents = render("--set", f"config=[router]\n{key} = true").stdout.split("\n---")
    [job] = [document for document in documents if "name: kv-config\n" in document]
    assert "helm.sh/hook: pre-upgrade\n" in job and "command: [shardkv, helm-hook, config, " in job
    variables = {CONFIG_VARIABLE: json.loads(re.search(rf"{CONFIG_VARIABLE}\s+value: (.*)", job)[1])}
    command = [sys.executable, "-m", *program.split(), "config", "kv", "0", "3", "2", "1"]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, key in done.stderr) == (code, bool(code)), done.stderr


@needs("helm")
def test_nodes_learn_their_memory_request():
    variable = f"{{name: {REQUEST_VARIABLE}, valueFrom: {{resourceFieldRef: {{resource: requests.memory}}}}}}"
    [found] = [document for document in render().stdout.split("\n---") if variable in document]
    assert "name: kv-node\n" in found


@needs("helm")
@pytest.mark.long
def test_each_node_of_a_pod_has_its_own_name_port_and_directory():
    assert render("--set", "nodes.perPod=null").stdout == render().stdout  # the values of 0.6.0
    rendered = render("--set", "nodes.perPod=3").stdout
    pattern = r'--data-dir=/var/lib/shardkv/(node\S*).*?NAME\)(\S*).*?--port=(\d+).*?HANDOVER_SECONDS, value: "45"'
    expected = [("node", "", "7402"), ("node-2", "-2", "7403"), ("node-3", "-3", "7404")]
    assert re.findall(pattern, rendered, re.DOTALL) == expected
    assert "nodes = 9" in rendered and "post-install" in rendered
    for wrong in ("0", "65", "1.5", "auto"):
        assert "must be from 1 to 64" in render("--set", f"nodes.perPod={wrong}").stderr


def test_the_image_has_every_extra():
    extras = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    installed = re.search(r"pip install .*'\.\[(.*)\]'", (PROJECT / "configs" / "Dockerfile").read_text())[1]
    assert set(installed.split(",")) == extras.keys() - {"test", "bench", "docs"}


@needs("helm")
@pytest.mark.long
@pytest.mark.parametrize(("name", "step"), [("readLeases", "leases"), ("gatherPrimaries", "gather")])
def test_a_job_applies_a_setting_only_if_it_is_set(name, step):
    for value, steps in {"true": [f"{step}-on"], "False": [f"{step}-off"], "null": [], "": []}.items():
        rendered = render("--set", f"{name}={value}")
        assert rendered.returncode == 0, rendered.stderr
        assert re.findall(r"helm-hook, (\w+-o\w+)", rendered.stdout) == steps
    assert f"{name} must be true or false" in render("--set", f"{name}=500").stderr
