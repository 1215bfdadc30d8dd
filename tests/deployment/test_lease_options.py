"""Read leases as an option of `host up` and of the Helm chart."""

from unittest.mock import MagicMock

import pytest

from shardkv.admin import Settings
from shardkv.errors import InvalidArgument, UnavailableError
from shardkv.host import files, helm_hooks, layout, up
from shardkv.host.machine import Machine, record_text
from shardkv.host.request import HostUpRequest, starting_point
from shardkv.server.config import load_config


@pytest.fixture
def request_for(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "HOST_FILE", str(tmp_path / "host.json"))
    usual = {"peers": [], "shards": None, "replaces": None, "dry_run": False, "timeout_s": 0}
    return lambda **options: HostUpRequest(join_file=tmp_path / "join", **usual | options)


@pytest.mark.parametrize("is_on", [True, False, None])
def test_every_founder_gets_the_choice_of_the_first(request_for, tmp_path, is_on):
    first, join = starting_point(request_for(address="a", peers=[*"abc"], read_leases=is_on))
    (tmp_path / "join").write_text(record_text(join))
    second, _ = starting_point(request_for(address="b"))
    for host in (first, second):
        (tmp_path / "config.toml").write_text(files.configuration(host))
        assert load_config(tmp_path / "config.toml").cluster.read_leases is bool(is_on)


def test_a_later_choice_needs_a_running_cluster(request_for):
    host, _ = starting_point(request_for(address="a", peers=[*"abc"]))
    setup = MagicMock(_request=request_for(address="a", read_leases=True), _has_metadata=lambda: False)
    with pytest.raises(InvalidArgument, match="while the cluster runs"):
        up._Setup._set_read_leases(setup, host)
    setup._has_metadata = lambda: True
    admin = setup._admin().__enter__()
    admin.settings.return_value = Settings()
    for dry_run in (True, False):
        setup._machine = Machine(print, dry_run=dry_run)
        up._Setup._set_read_leases(setup, host)
        assert admin.change_settings.called is not dry_run
    admin.change_settings.assert_called_once_with(read_leases=True)


def test_the_job_of_the_chart_waits_for_the_pods_and_their_upgrade(monkeypatch):
    monkeypatch.setattr(helm_hooks, "POLL_INTERVAL_S", 0)
    admin = MagicMock(settings=Settings)
    admin.change_settings.side_effect = [UnavailableError("No router."), InvalidArgument("Unknown setting."), None]
    helm_hooks.apply_leases(admin, is_on=True)
    assert [call.kwargs for call in admin.change_settings.call_args_list] == 3 * [{"read_leases": True}]
