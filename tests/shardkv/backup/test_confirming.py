"""The names under which the nodes keep changes for `backup follow`."""

from shardkv.backup.following.retention_holds import Predecessor, reader_of
from shardkv.backup.location.s3_settings import ENDPOINTS


def test_buckets_of_the_same_name_on_two_servers_have_their_own_readers(monkeypatch):
    """With one reader, each `follow` would free the changes that the other has not stored yet."""

    def reader(location, server):
        monkeypatch.setenv(ENDPOINTS[0], server)
        return reader_of(location)

    for name in "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY":
        monkeypatch.setenv(name, "dummy")
    near, far = "http://127.0.0.1:7801", "http://127.0.0.1:7802"
    assert reader("s3://backups/shop", near) != reader("s3://backups/shop", far)
    assert reader("s3://backups/shop", near) == reader("s3://backups/shop", near)
    assert reader("/mnt/backups", near) == reader("/mnt/backups", far)


def test_a_series_that_starts_over_has_one_reader_under_changing_host_names(monkeypatch):
    def reader(host, predecessor=None):
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return reader_of("/backups", predecessor)

    predecessor = Predecessor("000001-20270131T020000Z.1", reader("pod-1"))
    assert reader("pod-1", predecessor) == predecessor.reader
    assert reader("pod-2", predecessor) == reader("pod-3", predecessor) != predecessor.reader
