"""The names under which the nodes keep changes for `backup follow`."""

from shardkv.backup.following.confirming import reader_of
from shardkv.backup.location.s3_settings import ENDPOINTS


def test_buckets_of_the_same_name_on_two_servers_have_their_own_readers(monkeypatch):
    """With one reader, each `follow` would free the changes that the other has not stored yet."""

    def reader(location, server):
        monkeypatch.setenv(ENDPOINTS[0], server)
        return reader_of(location)

    near, far = "http://127.0.0.1:7801", "http://127.0.0.1:7802"
    assert reader("s3://backups/shop", near) != reader("s3://backups/shop", far)
    assert reader("s3://backups/shop", near) == reader("s3://backups/shop", near)
    assert reader("/mnt/backups", near) == reader("/mnt/backups", far)
