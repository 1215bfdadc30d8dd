"""Nothing that a release made public is gone. If this fails, bring it back; see docs/upgrading.md."""

from tests.releases import surface

PROMISED = set(surface.LIST.read_text().splitlines())
JSON_FIELDS = {fact for fact in PROMISED if fact.startswith("json ")}


def test_no_name_argument_command_flag_key_or_wire_field_is_gone():
    assert sorted(PROMISED - JSON_FIELDS - surface.declared()) == []


def test_no_json_field_is_gone(shared_cluster, tmp_path):
    assert sorted(JSON_FIELDS - surface.printed(shared_cluster.address, shared_cluster.data_dir, tmp_path)) == []
