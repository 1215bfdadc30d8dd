import pytest

pytest.register_assert_rewrite("tests.shardkv.backup.world")
