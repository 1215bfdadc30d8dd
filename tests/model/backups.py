"""A final check: restored backups, of all keyspaces and of one, have every value, version and TTL of the model."""

from shardkv import Client


def restored_exactly(run):
    location = run.world.directory / "backups"
    alone = run.rng.choice(run.keyspaces)
    backups = [run.admin.create_backup(location, keyspaces=keyspaces) for keyspaces in (None, [alone])]
    assert [*backups[1].keyspaces] == [alone]
    for backup in backups:
        run.admin.restore_backup(location, backup.id, replace=True)
    for caller in run.callers:
        caller.db = run.client(Client, caller.partition, codec=caller.codec)
        with caller.db, caller.explaining("after a restore"):
            caller.check_everything()
