"""A restore that names no state, and would store no key, fails and lists the states that have some."""

from functools import partial

import pytest

from shardkv.errors import InvalidArgument
from tests.worlds.following import following


def choices_in(error):
    """Return the arguments of `restore_backup` for each state that an error lists."""
    lines = [line.split() for line in error.hint.splitlines() if line.startswith("  --")]
    return [{words[0].removeprefix("--"): words[1], "keyspace": words[3]} for words in lines]


@pytest.mark.parametrize("prefix", ["user:", None])
@pytest.mark.parametrize("in_tables", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_restore_of_no_key_fails_and_lists_the_backups_that_have_some(world, tmp_path, prefix, in_tables):
    restore = partial(world.admin.restore_backup, tmp_path, prefix=prefix, replace=prefix is None)
    with world.client(timeout=60) as db:
        world.admin.create_backup(tmp_path)
        db.put_many({f"user:{number}": "x" for number in range(5)} | ({"z": "x"} if prefix else {}))
        if in_tables:
            world.admin.compact()
        good = world.admin.create_backup(tmp_path)
        db.delete_range(prefix="user:")
        newest = world.admin.create_backup(tmp_path)
        db.put("user:new", "x")
        for dry_run in True, False:
            with pytest.raises(InvalidArgument, match="has no key") as refusal:
                restore(dry_run=dry_run)
        assert choices_in(refusal.value) == [{"id": good.id, "keyspace": "default"}] and db.get("user:new")
        restore(id=newest.id)
        assert not db.count(prefix="user:")
        world.admin.restore_backup(tmp_path, prefix="in no state:")


@pytest.mark.long
def test_a_restore_of_no_key_lists_the_moment_before_the_delete(world, tmp_path):
    with world.client(timeout=60) as db:
        with following(world, tmp_path) as moment:
            for number in range(5):
                db.put(f"user:{number}", "x")
                moment()
            db.delete_range(prefix="user:")
            for _ in range(2):
                db.put("other", "x")
                moment()
        with pytest.raises(InvalidArgument, match="has no key with this prefix") as refusal:
            world.admin.restore_backup(tmp_path, prefix="user:")
        world.admin.restore_backup(tmp_path, prefix="user:", at="latest")
        assert not db.count(prefix="user:")
        world.admin.restore_backup(tmp_path, prefix="user:", **choices_in(refusal.value)[0])
        assert db.count(prefix="user:") == 5
