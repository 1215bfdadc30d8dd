"""Read leases and gathered primaries as options of `host up` and of the Helm chart."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from shardkv.admin import Settings
from shardkv.errors import InvalidArgument, UnavailableError
from shardkv.host import adoption, files, helm_hooks, layout, up
from shardkv.host.machine import Machine, record_text
from shardkv.host.old_cluster import AdoptedSettings
from shardkv.host.request import HostUpRequest, starting_point
from shardkv.servers.config import load_config
from tests.deployment.host_records import adopting


@pytest.fixture(params=["read_leases", "gather_primaries"])
def name(request):
    return request.param


@pytest.fixture
def request_for(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "HOST_FILE", str(tmp_path / "host.json"))
    usual = {"peers": [], "shards": None, "replaces": None, "dry_run": False, "timeout_s": 0}
    return lambda **options: HostUpRequest(join_file=tmp_path / "join", **usual | options)


@pytest.mark.parametrize("is_on", [True, False, None])
def test_every_founder_gets_the_choice_of_the_first(request_for, tmp_path, name, is_on):
    first, join = starting_point(request_for(address="a", peers=[*"abc"], **{name: is_on}))
    (tmp_path / "join").write_text(record_text(join))
    second, _ = starting_point(request_for(address="b"))
    for host in (first, second):
        (tmp_path / "config.toml").write_text(files.configuration(host))
        assert getattr(load_config(tmp_path / "config.toml").cluster, name) is bool(is_on)


def test_a_later_choice_needs_a_running_cluster(request_for, name):
    host, _ = starting_point(request_for(address="a", peers=[*"abc"]))
    setup = MagicMock(_has_metadata=lambda: False)
    with pytest.raises(InvalidArgument, match="while the cluster runs"):
        up._Setup._set_switch(setup, host, name, is_on=True)
    setup._has_metadata = lambda: True
    admin = setup._admin().__enter__()
    admin.settings.return_value = Settings()
    for dry_run in (True, False):
        setup._machine = Machine(print, dry_run=dry_run)
        up._Setup._set_switch(setup, host, name, is_on=True)
        assert admin.change_settings.called is not dry_run
    admin.change_settings.assert_called_once_with(**{name: True})


@pytest.mark.parametrize("is_on", [True, False])
def test_an_adoption_remembers_the_choice_until_its_end(request_for, tmp_path, monkeypatch, name, is_on):
    old = replace(adopting(tmp_path).old, nodes=[])
    adopted = AdoptedSettings(old=old, zone="", web_port=0, settings={}, secret="0" * 64, ca=None, certificates={})
    monkeypatch.setattr("shardkv.host.request.read_adopted_settings", lambda directory, peers: adopted)
    first = request_for(address="a", peers=[*"abc"], adopts=old.directory, timeout_s=1, **{name: is_on})
    host, join = starting_point(first)
    up._Setup._set_switch(MagicMock(_has_metadata=lambda: False), host, name, is_on=is_on)
    (tmp_path / "join").write_text(record_text(join))
    (tmp_path / "host.json").write_text(record_text(host))

    host, _ = starting_point(request_for(address="a", timeout_s=1))
    admin = MagicMock(settings=lambda: Settings(**{name: not is_on}))
    monkeypatch.setattr(adoption, "admin_of", lambda host: nullcontext(admin))
    monkeypatch.setattr(adoption, "services", MagicMock())
    monkeypatch.setattr(adoption.Adoption, "_wait_for_new_nodes", MagicMock())
    adoption.Adoption(MagicMock(), host, 1)._move_data()
    admin.change_settings.assert_called_with(**{name: is_on})


def test_the_job_of_the_chart_waits_for_the_pods_and_their_upgrade(monkeypatch, name):
    monkeypatch.setattr(helm_hooks, "POLL_INTERVAL_S", 0)
    admin = MagicMock(settings=Settings)
    admin.change_settings.side_effect = [UnavailableError("No router."), InvalidArgument("Unknown setting."), None]
    helm_hooks.apply_switch(admin, name, is_on=True)
    assert [call.kwargs for call in admin.change_settings.call_args_list] == 3 * [{name: True}]


@pytest.mark.parametrize(
    ("step", "changed"), [("leases-off", {"read_leases": False}), ("gather-on", {"gather_primaries": True})]
)
def test_the_step_of_the_chart_names_the_setting_and_its_value(monkeypatch, step, changed):
    admin = MagicMock(settings=lambda: Settings(read_leases=True))
    monkeypatch.setattr(helm_hooks, "Admin", lambda: nullcontext(admin))
    helm_hooks.main(step, "kv", 0, 3, 1)
    admin.change_settings.assert_called_once_with(**changed)
