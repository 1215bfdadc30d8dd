"""The unit, the chart and the alerts of a standby."""

import json
import shutil
import subprocess

import pytest

from tests.worlds.documents import ROOT
from tests.worlds.unit_scripts import run_unit

CONFIGS = ROOT / "configs"


def test_the_unit_runs_the_applier(tmp_path):
    assert run_unit(CONFIGS / "systemd/shardkv-standby.service", tmp_path) == (0, [["standby", "run", "my backups"]])


def test_the_unit_of_follow_takes_an_interval(tmp_path):
    _, [call] = run_unit(CONFIGS / "systemd/shardkv-follow.service", tmp_path, EVERY="1s")
    assert "--every 1s" in " ".join(call)


def rendered(values, *options):
    command = ["helm", "template", "kv", CONFIGS / "helm/shardkv", "--set", f"image=shardkv:test,{values}", *options]
    return subprocess.check_output(command, text=True)


@pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")
def test_a_second_pod_of_follow_waits_for_the_lock_on_another_machine():
    def follow(pods):
        return rendered(f"backup.location=s3://own,backup.follow=true{pods}", "--show-only", "templates/follow.yaml")

    assert follow("") == follow(",backup.followPods=null")
    for sign in ("replicas: 2", "--wait-for-lock", "requiredDuringScheduling"):
        assert sign in follow(",backup.followPods=2") and sign not in follow("")
    with pytest.raises(subprocess.CalledProcessError):
        follow(",backup.followPods=two")


@pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")
def test_the_chart_runs_the_applier_only_with_a_location():
    follow = "backup.location=s3://own,backup.follow=true,backup.every=1s"
    text = rendered(f"standby.location=s3://other,standby.keySecretName=key,{follow}")
    assert 'command: [shardkv, standby, run, "s3://other"]' in text
    assert "SHARDKV_BACKUP_KEY_FILE" in text and '"--every=1s"' in text
    assert "kv-standby" not in rendered("standby=null")


@pytest.mark.skipif(not shutil.which("promtool"), reason="prometheus is not installed")
def test_the_alerts_fire(tmp_path):
    roles = {"well": "standby", "late": "standby", "empty": "standby", "old": "superseded", "new": "writable"}
    series = {f'shardkv_role{{job="{job}",role="{role}"}}': "1x70" for job, role in roles.items()}
    series |= {'shardkv_standby_lag_seconds{job="well"}': "2x70", 'shardkv_standby_lag_seconds{job="late"}': "61x70"}
    series['shardkv_finding{job="old",code="superseded",severity="refusing writes"}'] = "1x70"
    of_standbys = "standby_lag_unknown", "standby_expired_early", "standby_paused"
    for metric in (*of_standbys, "last_backup_damaged", "other_writable_sites", "untold_sources"):
        series |= {f'shardkv_{metric}{{job="well"}}': "0x70", f'shardkv_{metric}{{job="{metric}"}}': "1x70"}
    checks = [
        {
            "expr": f'count by (job) (ALERTS{{alertname="Shardkv{alert}", alertstate="firing"}})',
            "eval_time": at,
            "exp_samples": [{"labels": f'{{job="{job}"}}', "value": 1}],
        }
        for alert, at, job in (
            ("StandbyBehind", "1m", "late"),
            ("StandbyNotReady", "65m", "empty"),
            ("WritesRefused", "2m", "old"),
            ("StandbyAgeUnknown", "3m", "standby_lag_unknown"),
            ("StandbyExpiredEarly", "1m", "standby_expired_early"),
            ("StandbyPaused", "1m", "standby_paused"),
            ("BackupDamaged", "1m", "last_backup_damaged"),
            ("TwoWritableSites", "1m", "other_writable_sites"),
            ("SourceNotTold", "2m", "untold_sources"),
        )
    ]
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    tests = [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}]
    (tmp_path / "test.yml").write_text(
        json.dumps({"rule_files": [str(CONFIGS / "monitoring/alerts.yml")], "tests": tests})
    )
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)
