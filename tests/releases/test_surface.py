"""Nothing that a release made public is gone. If this fails, bring it back; see docs/upgrading.md."""

import pytest

from shardkv import __version__
from tests.releases import surface
from tests.worlds.releases import ROOT

PROMISED = set(surface.LIST.read_text().splitlines())
JSON_FIELDS = {fact for fact in PROMISED if fact.startswith("json ")}
LINES = f"{surface.CHANGING_COMMANDS}; {surface.STANDBY_COMMANDS}".split("; ")
CHANGING = {"meta rebuild", *(surface.command_of(line.split()) for line in LINES)}
OF_CHANGES = {fact for fact in JSON_FIELDS if surface.command_of(fact.split()[1:]) in CHANGING}
SERVED = {fact for fact in PROMISED if fact.startswith(surface.SERVED)}
OF_ADAPTERS = {fact for fact in PROMISED if fact.startswith("contrib ")}


def test_no_name_argument_command_flag_key_or_wire_field_is_gone():
    assert sorted(PROMISED - JSON_FIELDS - SERVED - OF_ADAPTERS - surface.declared()) == []


@pytest.mark.long
def test_no_name_or_option_of_the_adapters_is_gone():
    pytest.importorskip("celery")
    pytest.importorskip("channels")
    pytest.importorskip("pyarrow")
    pytest.importorskip("shardkv.contrib.tasks", exc_type=ImportError)
    assert OF_ADAPTERS and sorted(OF_ADAPTERS - surface.adapters()) == []


def test_no_json_field_is_gone(shared_cluster, tmp_path):
    printed = surface.printed(shared_cluster.address, shared_cluster.data_dir, tmp_path)
    assert sorted(JSON_FIELDS - OF_CHANGES - printed) == []


@pytest.mark.long
@pytest.mark.timeout(300)
def test_no_route_metric_or_json_field_of_a_command_that_changes_a_cluster_is_gone(tmp_path):
    assert OF_CHANGES and SERVED and sorted((OF_CHANGES | SERVED) - surface.printed_in_changes(tmp_path)) == []


def test_the_chart_has_the_version_of_the_release():
    chart = (ROOT / "configs/helm/shardkv/Chart.yaml").read_text().splitlines()
    assert {f"version: {__version__}", f'appVersion: "{__version__}"'} <= {*chart}
