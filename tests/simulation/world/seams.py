"""Puts the simulated time, randomness, threads and sockets in the place of the real ones, for the whole process."""

import enum
import fcntl
import importlib
import os
import random
import sys
import time
from contextlib import suppress

from tests.simulation.world import network, scheduler, threads
from tests.worlds.lazy_imports import resolve_lazy_imports

on_failpoint = []
"""Calls that get the name of each failpoint that a node reaches."""
real_flock = fcntl.flock


def install():
    """Requires: the product is not imported yet, since it binds names with `from time import monotonic`."""
    assert "shardkv" not in sys.modules
    time.monotonic = time.perf_counter = time.process_time = time.thread_time = scheduler.now
    time.monotonic_ns = lambda: int(scheduler.now() * 1e9)
    time.time = scheduler.wall
    time.time_ns = lambda: int(scheduler.wall() * 1e6) * 1000
    time.gmtime = lambda seconds=None, real=time.gmtime: real(scheduler.wall() if seconds is None else seconds)
    time.sleep = threads.sleep
    os.urandom = random._urandom = scheduler.rng.randbytes
    os.fsync = os.fdatasync = fcntl.flock = lambda *arguments: None
    os.getpid = lambda: 1
    this_program = importlib.import_module("shardkv.base.this_program")
    this_program._program = this_program._short = lambda *name: "simulated"  # or hellos would differ between machines
    importlib.import_module("shardkv_node.runtime.failpoints").failpoint = _failpoint
    _replace_threads_and_sockets()
    for name in (
        "tests.simulation.scenarios",
        "tests.simulation.schedule",
        "shardkv.backup.following.follow",
        "shardkv.backup.restoring.restore",
    ):
        importlib.import_module(name)
    layers = tuple(f"shardkv.{layer}." for layer in ("locks", "logs", "queues", "tables", "topics"))
    resolve_lazy_imports(lambda target: target.startswith(layers))  # only loaded modules get the stand-ins
    program_threads = importlib.import_module("tests.simulation.world.program_threads")
    program_threads.install()
    background = importlib.import_module("shardkv.backup.background")
    background.start_thread, background.threading = threads.Thread, program_threads
    # Users may log in only over a private link, as those of TLS are.
    importlib.import_module("shardkv.transport.address").is_loopback = lambda host: True
    _hash_by_creation()


def _failpoint(step):
    for call in list(on_failpoint) if step else ():
        call(step)
    if scheduler.current().dead:
        raise scheduler.Killed


def _replace_threads_and_sockets():
    from shardkv.backup import transfer
    from shardkv.base import disk_room, system
    from shardkv.client.blocking import connection
    from shardkv.servers.metadata import service
    from shardkv.transport.serving import meter
    from tests.simulation.world import store

    loop = scheduler.Loop
    loop.create_server, loop.create_connection = network.create_server, network.create_connection
    loop.run_in_executor = threads.run_in_executor
    importlib.import_module("shardkv_node.runtime.node_context").ThreadPoolExecutor = threads.Pool
    importlib.import_module("shardkv_node.engine.log.writer").threading = threads
    importlib.import_module("shardkv_node.shard_changes.shard_reporter").thread_time = lambda: 0.0
    importlib.import_module("shardkv_node.shard_changes.shard_reporter").cpu_quota = lambda: 1.0
    importlib.import_module("shardkv_node.process").find_slowdowns = lambda path: []  # they differ between machines
    importlib.import_module("shardkv_node.process").node_memory_bytes = lambda neighbors: 1 << 36
    service.open_store = store.open_store
    transfer.Transfer.run = _run_in_turn
    meter.resident_bytes = lambda: 50 << 20  # the real one imports psutil in each story
    importlib.import_module("shardkv_node.runtime.budgets").UPDATES_PER_MEASUREMENT = 2  # stories are short
    disk_room.BALLAST_BYTES = 4096
    connection.open_socket = lambda address, tls, deadline, *_: (network.BlockingSocket(address, deadline), None)
    system.has_kernel_timeouts = lambda sock: False
    system.uptime_s = lambda: scheduler.current().clock.uptime_s()
    system.wait_ready = network.wait_ready
    system.allocate = lambda file, offset, size: os.ftruncate(file, max(offset + size, os.fstat(file).st_size))


def _run_in_turn(transfer, workers):
    for worker in workers:
        worker()
        for function in transfer.keep_alive:
            function()


def _hash_by_creation():
    from shardkv.public import defining_module

    for name, module in list(sys.modules.items()):
        for kind in list(vars(module).values()) if name.startswith(("shardkv", "tests.simulation")) else ():
            is_own = isinstance(kind, type) and defining_module(kind) == name and not issubclass(kind, enum.Enum)
            if is_own and kind.__hash__ is object.__hash__ and "__hash__" not in vars(kind):
                with suppress(TypeError):  # a compiled class
                    kind.__hash__ = scheduler.stable_hash
