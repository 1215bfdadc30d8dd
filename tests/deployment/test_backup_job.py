"""The script of the chart's backup job, with a stand-in for `shardkv`. test_chart.py runs it against a cluster."""

import os
import re
import shutil
import subprocess
import textwrap
from pathlib import Path

import pytest

from tests.worlds.waiting import until

CHART = str(Path(__file__).parents[2] / "configs" / "helm" / "shardkv")
STAND_IN = """#!/bin/sh
trap 'echo freed >>log; exit 1' TERM
echo "$*" >>arguments
echo "$2" >>log
while [ "$2" = "$HANGS" ]; do sleep 0.05; done
[ "$2" != "$FAILS" ]
"""


def rendered(values="", template="backup.yaml"):
    if shutil.which("helm") is None:
        pytest.skip("helm is not installed")
    values = f"image=shardkv:test,backup.location=s3://bucket{values}"
    command = ["helm", "template", "kv", CHART, "--set", values, "--show-only", f"templates/{template}"]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def started(directory, values="", **variables):
    script = textwrap.dedent(re.search(r"- \|\n(.*?)\n +env:", rendered(values), re.S)[1])
    (directory / "shardkv").write_text(STAND_IN)
    (directory / "shardkv").chmod(0o700)
    (directory / "log").touch()
    variables["PATH"] = f"{directory}:{os.environ['PATH']}"
    return subprocess.Popen(["sh", "-c", script], cwd=directory, env=variables)


@pytest.mark.parametrize(
    ("values", "fails", "steps"),
    [
        ("", "", "create verify prune"),
        (",backup.verify=false", "", "create prune"),
        ("", "create", "create"),
        ("", "verify", "create verify prune"),
        ("", "prune", "create verify prune"),
    ],
)
def test_the_job_fails_if_any_step_does(tmp_path, values, fails, steps):
    assert started(tmp_path, values, FAILS=fails).wait(30) == bool(fails)
    assert (tmp_path / "log").read_text().split() == steps.split()


def test_the_job_verifies_a_share_only_if_it_is_asked_to(tmp_path):
    assert started(tmp_path, ",backup.verifyShare=daily/28", LOCATION="there").wait(30) == 0
    assert "backup verify there --repair --share=daily/28\n" in (tmp_path / "arguments").read_text()
    assert "--share" not in rendered() + rendered(",backup.verifyShare=null")
    for values in ("28", "daily/28,backup.verify=false"):
        with pytest.raises(subprocess.CalledProcessError) as refusal:
            rendered(f",backup.verifyShare={values}")
        assert "backup.verifyShare" in refusal.value.stderr


def test_a_stopped_job_lets_its_command_free_the_lock(tmp_path):
    job = started(tmp_path, HANGS="create")
    until(lambda: (tmp_path / "log").read_text())
    job.terminate()
    assert job.wait(30) == 143
    assert (tmp_path / "log").read_text().split() == ["create", "freed"]


def test_the_job_has_a_deadline_and_may_have_an_account():
    text = rendered(",backup.serviceAccountName=saver,backup.deadlineSeconds=null")
    assert "activeDeadlineSeconds: 82800" in text
    assert 'serviceAccountName: "saver"' in text


def test_follow_runs_only_if_it_is_asked_for():
    assert 'command: [shardkv, backup, follow, "s3://bucket"]' in rendered(",backup.follow=true", "follow.yaml")
    with pytest.raises(subprocess.CalledProcessError):
        rendered("", "follow.yaml")


def test_the_job_and_follow_get_the_key(tmp_path):
    values, option = ",backup.follow=true,backup.keySecretName=mine", "--key-file=/etc/shardkv/backup-key/key"
    assert started(tmp_path, values).wait(30) == 0
    assert [line.split()[-1] for line in (tmp_path / "arguments").read_text().splitlines()] == [option] * 3
    job, follow = rendered(values), rendered(values, "follow.yaml")
    assert f'"s3://bucket", {option}]' in follow
    for text in (job, follow):
        assert '{name: backup-key, secret: {secretName: "mine", defaultMode: 0440}}' in text
        assert "{name: backup-key, mountPath: /etc/shardkv/backup-key, readOnly: true}" in text
    assert "backup-key" not in rendered() + rendered(values, "nodes.yaml")


def test_the_job_and_follow_keep_to_one_cluster(tmp_path):
    values = ",backup.follow=true,backup.clusterId=a1b2,backup.rotateEnds=true"
    assert started(tmp_path, values, LOCATION="there").wait(30) == 0
    assert "backup create there --cluster-id=a1b2\n" in (tmp_path / "arguments").read_text()
    assert '"--cluster-id=a1b2", --rotate-ends]' in rendered(values, "follow.yaml")
    assert '"s3://bucket"]' in rendered(",backup.follow=true,backup.rotateEnds=null", "follow.yaml")
