"""The incarnation rises durably with every start, and a directory is taken for no other node's or cluster's."""

from pathlib import Path

import pytest

from shardkv.errors import StoreMismatch
from shardkv_node.state_files import NodeIdentity


def test_every_start_has_a_number_of_its_own_even_when_it_got_no_further(tmp_path: Path) -> None:
    for start in (1, 2, 3):
        identity = NodeIdentity(str(tmp_path), "node-1")
        assert identity.begin() == start - 1
        assert identity.file.incarnation == start


def test_a_directory_stays_with_its_cluster_and_its_node(tmp_path: Path) -> None:
    identity = NodeIdentity(str(tmp_path), "node-1")
    identity.begin()
    identity.join("cluster-a", 1)
    again = NodeIdentity(str(tmp_path), "node-1")
    assert (again.file.cluster_id, again.file.incarnation) == ("cluster-a", 1)
    with pytest.raises(StoreMismatch, match="belongs to cluster cluster-a"):
        again.join("cluster-b", 2)
    with pytest.raises(StoreMismatch, match="belongs to node 'node-1', not to 'node-2'"):
        NodeIdentity(str(tmp_path), "node-2")


def test_a_directory_knows_its_latest_starts(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("shardkv_node.state_files.STARTS_KEPT", 2)
    drawn = []
    for _ in range(3):
        identity = NodeIdentity(str(tmp_path), "node-1")
        identity.begin()
        drawn.append(identity.file.start_ids[-1])
    assert len(set(drawn)) == 3
    assert NodeIdentity(str(tmp_path), "node-1").file.start_ids == drawn
    identity.registered()
    assert NodeIdentity(str(tmp_path), "node-1").file.start_ids == drawn[-2:]


@pytest.mark.parametrize(
    ("number", "fields", "has_log"),
    [
        (1, "", False),
        (2, "", True),
        (3, ',"features":6,"replication_log":false', False),
        (4, ',"features":38,"replication_log":true', True),
        (5, ',"start_ids":["00ff"],"repairs":0,"features":134,"replication_log":true', True),
    ],
)
def test_each_format_opens_and_is_stored_as_the_newest(tmp_path: Path, number: int, fields: str, has_log: bool) -> None:
    path = tmp_path / "node.json"
    path.write_text(f'{{"format":{number},"name":"node-1","cluster_id":"a","incarnation":2{fields}}}')
    assert NodeIdentity(str(tmp_path), "node-1").begin() == 2
    assert path.read_text().startswith('{"format":6,')
    identity = NodeIdentity(str(tmp_path), "node-1")
    assert (identity.file.cluster_id, identity.has_replication_log) == ("a", has_log)
