"""A start says what it turns off."""

import pytest

from tests.worlds.commands import forked_command


@pytest.mark.long
def test_only_the_start_that_turns_lua_off_says_so(tmp_path):
    pytest.importorskip("lupa")
    data, warned = ["--data-dir", str(tmp_path)], []
    for options in (["--lua"], ["--lua"], ["--json"], []):
        try:
            code, output = forked_command("cluster", "up", "--detach", "--nodes=1", "--port=0", *data, *options)
        finally:
            forked_command("cluster", "down", *data)
        assert code == 0, output
        warned.append("Lua scripts were on" in output)
    assert warned == [False, False, True, False]
