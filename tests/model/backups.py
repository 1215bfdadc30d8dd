"""A final check: a restored backup has every value, version and TTL of the model."""

from shardkv import Client


def restored_exactly(run):
    location = run.world.directory / "backups"
    run.admin.create_backup(location)
    run.admin.restore_backup(location, replace=True)
    for caller in run.callers:
        caller.db = run.client(Client, caller.partition, codec=caller.codec)
        with caller.db, caller.explaining("after a restore"):
            caller.check_everything()
