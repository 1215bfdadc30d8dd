"""A final check: restored backups, of all keyspaces and of one, have every value, version and TTL of the model.

With an odd seed, they are encrypted.
"""

from shardkv import Client
from shardkv.backup.location.key_file import create_key_file


def restored_exactly(run):
    location, key = run.world.directory / "backups", None
    if run.setup.seed % 2:
        location, key = run.world.directory / "encrypted-backups", run.world.directory / "backup.key"
        create_key_file(key)
    alone = run.rng.choice(run.keyspaces)
    backups = [run.admin.create_backup(location, keyspaces=keyspaces, key_file=key) for keyspaces in (None, [alone])]
    assert [*backups[1].keyspaces] == [alone]
    for backup in backups:
        run.admin.restore_backup(location, backup.id, replace=True, key_file=key)
    for caller in run.callers:
        caller.db = run.client(Client, caller.partition, codec=caller.codec)
        with caller.db, caller.explaining("after a restore"):
            caller.check_everything()
