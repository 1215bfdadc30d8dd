"""Lua scripts that compete for their keys, on real processes, under the faults of the model."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.model.faults import FAULTS
from tests.model.run import Setup, model_run
from tests.router.protocols.peers import RedisPeer, pack
from tests.worlds.cluster import SMALL_ENGINE
from tests.worlds.lua_scripts import ACCOUNTS, TOTAL, TRANSFER
from tests.worlds.waiting import until

CALLERS, PAUSE_S, FAULT_S = 3, 0.05, 0.3
NAMES = ["lost_node_replies", "late_node_requests", "paused_node", "restarted_node", "move"]
CLOSED = "closed"
WITH_RECEIPT = "redis.call('incr', ARGV[3]) " + TRANSFER
SCANNED_TOTAL = """local cursor, sum = '0', 0
    repeat
        local page = redis.call('scan', cursor, 'match', 'account*', 'count', 2)
        for _, key in ipairs(page[2]) do sum = sum + redis.call('get', key) end
        cursor = page[1]
    until cursor == '0'
    return sum"""


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_script_is_applied_once_or_as_its_error_says(tmp_path):
    replies, stop = {}, threading.Event()

    def call(address, caller):
        rng = random.Random(caller)
        with ExitStack() as stack:
            peer = stack.enter_context(RedisPeer(address))
            for number in itertools.takewhile(lambda _: not stop.wait(PAUSE_S), itertools.count()):
                pair, receipt = rng.sample(ACCOUNTS, 2), f"receipt:{caller}:{number}"
                keys = [*pair, "transfers"] * (caller % 2)
                peer.send(pack(["EVAL", WITH_RECEIPT, len(keys), *keys, *pair, receipt]))
                if peer.stream.peek(1):
                    replies[receipt] = peer.read()
                else:
                    replies[receipt], peer = CLOSED, stack.enter_context(RedisPeer(address))
                totals = [[TOTAL, len(ACCOUNTS), *ACCOUNTS, *ACCOUNTS], [TOTAL, 0, *ACCOUNTS], [SCANNED_TOTAL, 0]]
                total = peer("EVAL", *rng.choice(totals))
                assert total == 0 or str(total).startswith("-LOADING")

    def numbers():
        return [reply for reply in [*replies.values()] if isinstance(reply, int)]

    setup = Setup(config=SMALL_ENGINE)
    with model_run(tmp_path, setup) as run, ThreadPoolExecutor(CALLERS) as pool:
        run.keyspaces, run.wait_for_callers = ("default",), lambda seconds=FAULT_S: time.sleep(seconds)
        calling = [*map(pool.submit, itertools.repeat(call), itertools.cycle(run.world.addresses), range(CALLERS))]

        def advance():
            goal = len(numbers()) + CALLERS
            until(lambda: len(numbers()) >= goal or any(each.done() for each in calling), timeout_s=100)

        try:
            for name in NAMES:
                advance()
                with FAULTS[name].during(run):
                    time.sleep(FAULT_S)
            advance()
        finally:
            stop.set()
            for each in calling:
                each.result()
        with RedisPeer(run.world.addresses[0]) as peer:
            transfers, *receipts = peer("MGET", "transfers", *replies)
    for reply, receipt in zip(replies.values(), receipts, strict=True):
        times = int(receipt) if isinstance(receipt, bytes) else 0
        assert isinstance(reply, int) or reply.startswith(("-LOADING", CLOSED)), reply
        assert times in ([1] if isinstance(reply, int) else [0, 1] if reply == CLOSED else [0]), reply
    assert int(transfers) == receipts.count(b"1")
    assert len(set(numbers())) == len(numbers())
