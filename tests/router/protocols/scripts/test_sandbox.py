"""Bad scripts: what they can reach, and their limits."""

import asyncio
import resource
import signal
from contextlib import closing

import psutil
import pytest
from lupa import lua51

from shardkv.base.system import reset_on_close
from shardkv.errors import UnavailableError
from shardkv.limits import MIB, Limits
from shardkv.servers.config import RouterSection
from shardkv_router.protocols.redis.scripts.messages import Rows, Run, Settings
from shardkv_router.protocols.redis.scripts.sandbox import Sandbox
from shardkv_router.protocols.redis.scripts.workers import INTERPRETER_VARIABLES, ScriptWorkers
from shardkv_router.protocols.redis.workspace import ABSENT
from tests.router.protocols.conftest import FAST
from tests.router.protocols.peers import NIL, RedisPeer, pack
from tests.worlds.cluster import cluster_world
from tests.worlds.waiting import until

SMALL = Settings(Limits(value_bytes_max=MIB, frame_bytes_max=2 * MIB, operations_max=100), 1000, 8 * MIB)
REACHABLE = """
local seen, names = {}, {}
local function visit(value, name)
    if type(value) == 'function' or type(value) == 'userdata' then names[#names + 1] = name end
    if seen[value] then return end
    seen[value] = true
    if type(value) == 'table' then
        for key, item in pairs(value) do visit(item, key) end
    end
    if getmetatable(value) then visit(getmetatable(value), 'metatable') end
end
for _, name in ipairs(ARGV) do
    local exists, value = pcall(function() return _G[name] end)
    if exists then visit(value, name) end
end
for _, value in ipairs({'', 1, true, coroutine.create(visit)}) do visit(value, 'value') end
return names
"""
NAMES = [*lua51.LuaRuntime(encoding=None).globals(), b"redis", b"cjson", b"KEYS", b"ARGV"]
HARMLESS = """assert collectgarbage error getmetatable ipairs next pairs pcall rawequal
rawget rawset select setmetatable tonumber tostring type unpack xpcall create resume running status wrap yield
byte char find format gfind gmatch gsub len lower match rep reverse sub upper concat foreach foreachi getn insert maxn
remove setn sort abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp ldexp log log10 max min mod modf pow
rad random randomseed sin sinh sqrt tan tanh encode decode null call error_reply status_reply sha1hex setresp set_repl
replicate_commands"""
ENDLESS = [
    "while true do pcall(function() while true do end end) end",
    "string.find(('a'):rep(200), ('.-'):rep(9) .. 'b')",
]


def run(source, arguments, sandbox=None):
    script = Run(source.encode(), b"digest", [], arguments)
    return (sandbox or Sandbox(SMALL)).run(script, lambda need: Rows(dict.fromkeys(need.keys, ABSENT)))


def workers_of(world):
    return [
        worker for name in world.records() if "router" in name for worker in psutil.Process(world.pid(name)).children()
    ]


def test_a_script_reaches_only_harmless_functions(redis):
    assert {name.decode() for name in redis("EVAL", REACHABLE, 0, *NAMES)} == set(HARMLESS.split())


def test_a_script_reaches_no_file_and_no_bytecode(redis, tmp_path):
    file = tmp_path / "file.lua"
    file.write_text("return 'read'")
    for script in ["io.open(ARGV[1]):read()", "dofile(ARGV[1])", "loadfile(ARGV[1])()", "os.remove(ARGV[1])"]:
        assert "nonexistent global variable" in redis("EVAL", f"return {script}", 0, file)
    assert file.exists()
    bytecode = lua51.LuaRuntime(encoding=None).eval("string.dump(function() return 1 end)")
    assert "not bytecode" in redis("EVAL", bytecode, 0)
    assert "Error compiling" in redis("EVAL", b"#!lua\n" + bytecode, 0)
    assert "nonexistent global variable" in redis("EVAL", "return loadstring(ARGV[1])()", 0, bytecode)


def test_a_script_leaves_nothing_for_the_next():
    """The first marks every table that it can reach."""
    sandbox = Sandbox(SMALL)
    marking = REACHABLE.replace("seen[value] = true", "seen[value] = true pcall(rawset, value, 'left', error)")
    scripts = [REACHABLE, "redis.setresp(3) collectgarbage('stop') " + marking, REACHABLE]
    before, marked, after = (sorted(run(script, NAMES, sandbox).reply.split()) for script in scripts)
    assert b"left" in marked
    assert before == after
    assert run("for _ = 1, 100 do local text = ('x'):rep(2e5 + _) end return false", [], sandbox).reply == b"$-1\r\n"
    draws = [run(script, [], sandbox).reply for script in ["math.randomseed(1)", "return math.random(1e9)"] * 3]
    assert len(set(draws[1::2])) > 1
    assert b"lua_memory_bytes" in run("local all = {} while 1 do all[#all + 1] = {} end", [], sandbox).reply
    assert run("return #('x'):rep(2e6)", [], sandbox).reply == b":2000000\r\n"


def test_a_script_gets_no_python_exception_and_cannot_outlive_one():
    def fetch(need):
        raise KeyError

    script = b"redis.call('set', 'a', 1) coroutine.report(select(2, pcall(redis.call, 'get', 'b'))) return 1"
    sandbox, caught = Sandbox(SMALL), []
    sandbox._lua.eval("coroutine")[b"report"] = caught.append
    done = sandbox.run(Run(script, b"digest", []), fetch)
    assert caught == [b"ERR The script was stopped"]
    assert done.reply.startswith(b"-ERR The script failed inside the server: KeyError.")
    assert done.changes == {}


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("local text = ('x'):rep(2^30)", "lua_memory_bytes"),
        ("local list = {} for at = 1, 1e9 do list[at] = {} end", "lua_memory_bytes"),
        ("local all = {} for at = 1, 99 do all[at] = redis.call('append', 'a', 'x') .. big end", "lua_memory_bytes"),
        ("local all = {} pcall(function() while 1 do all[#all + 1] = {} end end) redis.call('get', 'a')", "memory"),
        ("for at = 1, 99 do redis.pcall('set', at, big) end", "writes more than the limit"),
        ("for at = 1, 1e9 do redis.pcall('get', at) end", "limit of 100 keys"),
        ("for at = 1, 1e9 do redis.pcall('set', at, 1) end", "limit of 100 keys"),
        ("redis.call('set', 'a', big:rep(3))", "limit"),
        ("return {big, big, big, big, big}", "reply is longer than the limit"),
        ("local cycle = {} cycle[1] = cycle return cycle", "stack limit"),
        ("local function deep() return 1 + deep() end deep()", "stack overflow"),
        ("return unpack({}, -2^31, 2^31 - 1)", "too many results"),
        ("cjson.decode(('['):rep(2000))", "too many nested"),
        ("local cycle = {} cycle[1] = cycle cjson.encode(cycle)", "excessive nesting"),
        ("error(setmetatable({}, {__index = error, __tostring = error}))", "unknown error"),
        ("redis.call('flushdb')", "not allowed from script"),
        ("redis.call('eval', 'return 1', 0)", "not allowed from script"),
    ],
)
def test_a_script_past_a_limit_fails_and_writes_nothing(script, reason):
    done = run(f"local big = ARGV[1] redis.call('set', 'a', 1) {script}", [bytes(MIB // 2)])
    assert done.reply.startswith(b"-ERR")
    assert reason in done.reply.decode()
    assert done.changes == {}


def test_input_past_a_limit_is_refused(redis):
    assert "the limit is 1048576" in redis("EVAL", " " * (MIB + 1), 0)
    assert "the limit is 10000" in redis("EVAL", "", 10_001, *range(10_001))
    assert b"lua_memory_bytes" in run("", [b"%d" % number * MIB for number in range(9)]).reply


@pytest.mark.long
def test_the_values_that_a_script_reads_one_by_one_are_limited_together(redis):
    for key in "abc":
        redis("SETRANGE", key, 11 * MIB, "x")
    script = "for _, key in ipairs(ARGV) do redis.call('strlen', key) end return 1"
    assert redis("EVAL", script, 0, "a", "b") == 1
    assert "values are more than the limit" in str(redis("EVAL", script, 0, "a", "b", "c"))


@pytest.mark.long
def test_a_worker_that_hangs_at_its_start_is_replaced(tmp_path, monkeypatch):
    hanging = tmp_path / "python"
    hanging.write_text("#!/bin/sh\nread line\n")
    hanging.chmod(0o700)

    async def main():
        workers = ScriptWorkers(RouterSection(lua_workers=1, command_timeout_ms=20_000), SMALL.limits)
        script = Run(b"return 1", b"digest", [])
        try:
            with monkeypatch.context() as patch:
                patch.setattr(f"{ScriptWorkers.__module__}.python_executable", lambda: hanging)
                patch.setattr(f"{ScriptWorkers.__module__}.START_TIMEOUT_S", 0.05, raising=False)
                with closing(workers.start(script)) as job, pytest.raises(UnavailableError, match="did not start"):
                    await job.answer()
            with closing(workers.start(script)) as job:
                assert (await job.answer()).reply == b":1\r\n"
        finally:
            await workers.close()

    asyncio.run(main())


def test_the_kernel_confines_a_worker(world, redis):
    assert redis("EVAL", "return redis.call('incrbyfloat', 'a', 0.5)", 0) == b"0.5"
    confined = [worker for worker in workers_of(world) if worker.rlimit(resource.RLIMIT_NOFILE) == (0, 0)]
    assert confined
    for worker in confined:
        assert (worker.cwd(), worker.num_fds(), worker.open_files()) == ("/", 3, [])
        assert all(name.startswith(INTERPRETER_VARIABLES) for name in worker.environ())


@pytest.mark.long
def test_endless_scripts_are_ended_while_other_clients_are_served(tmp_path):
    config = FAST + "[router]\nlua = true\nlua_workers = 2\nlua_time_ms = 300\ncommand_timeout_ms = 60000\n"
    with (
        cluster_world(tmp_path, "--nodes", "1", config=config) as world,
        RedisPeer(world.address) as bad,
        RedisPeer(world.address) as good,
    ):
        for script in ENDLESS:
            assert "limit of 300 ms of CPU time" in bad("EVAL", f"redis.call('set', 'a', 1) {script}", 0)
        assert good.pipeline("GET a", ["EVAL", "return 1", 0]) == [NIL, 1]
        (stopped,) = workers_of(world)
        stopped.suspend()  # it stands for a script of any length
        bad.send(pack("PING") + pack(["EVAL", "redis.call('set', 'a', 1)", 0]))
        assert bad.read() == "+PONG"
        assert good.pipeline("INCR n", ["EVAL", "return 2", 0]) == [1, 2]
        stopped.send_signal(signal.SIGKILL)
        assert bad.read().startswith("-LOADING"), "after an ERR, django-redis counts without its script"
        assert bad.pipeline("GET a", ["EVAL", "return 3", 0]) == [NIL, 3]
        workers = workers_of(world)
        world.kill("router-1")
        until(lambda: not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in workers))


@pytest.mark.long
def test_callers_that_disconnect_lose_no_worker(tmp_path):
    config = FAST + "[router]\nlua = true\nlua_workers = 1\ncommand_timeout_ms = 60000\n"
    script = "for at = 1, 20 do redis.call('get', at) end"
    with cluster_world(tmp_path, "--nodes", "1", config=config) as world, RedisPeer(world.address) as redis:
        assert redis("EVAL", script, 0) == NIL
        workers = workers_of(world)
        for _ in range(100):
            with RedisPeer(world.address) as peer:
                peer.send(pack("PING") + pack(["EVAL", script, 0]))
                peer.read()
                reset_on_close(peer.socket)
        assert redis("EVAL", script, 0) == NIL
        assert workers_of(world) == workers
