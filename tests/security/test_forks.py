"""A forked child can use TLS, whatever the other threads of its parent were doing."""

import os
import signal
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv.base.forks import fork_lock
from tests.worlds.secure import Pki


def shake_hands(pki):
    tls = pki.tls()
    client, server = tls.connect("localhost", is_entry=True), tls.accept()
    while not client.shake(server.output()):
        server.shake(client.output())


def exit_code_of_child(call):
    """A child that hangs dies of SIGALRM."""
    if not (child := os.fork()):
        status = 1
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(30)
            status = 0 if call() else 2
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.parametrize(
    ("owner", "step"),
    [(ssl.SSLContext, "load_verify_locations"), (ssl.SSLContext, "wrap_bio"), (ssl.SSLObject, "do_handshake")],
)
def test_a_child_inherits_no_lock_of_a_thread_that_connects(owner, step, tmp_path, monkeypatch):
    """`inner_lock` stands for those of OpenSSL, which are held too briefly to aim a fork at."""
    pki, real = Pki(tmp_path), getattr(owner, step)
    inner_lock = threading.Lock()
    is_armed, is_inside, has_forked = (threading.Event() for _ in range(3))

    def slow_once(*arguments, **options):
        if is_armed.is_set() and not is_inside.is_set():
            with inner_lock:
                is_inside.set()
                has_forked.wait(0.1)
        return real(*arguments, **options)

    def connect():
        if step == "load_verify_locations":
            is_armed.set()
        tls = pki.tls()  # it shakes hands too, to check the certificate
        is_armed.set()
        tls.connect("localhost", is_entry=True).shake(b"")

    def connect_in_child():
        shake_hands(pki)
        return not inner_lock.locked()

    monkeypatch.setattr(owner, step, slow_once)
    with ThreadPoolExecutor(1) as other_thread:
        connecting = other_thread.submit(connect)
        assert is_inside.wait(30)
        assert exit_code_of_child(connect_in_child) == 0
        has_forked.set()
        connecting.result()
        other_thread.submit(shake_hands, pki).result()


def test_a_descendant_with_the_pid_of_its_ancestor_can_connect(monkeypatch):
    def other_thread_gets_the_lock():
        return ThreadPoolExecutor(1).submit(lambda: fork_lock().acquire(blocking=False)).result()

    pid = os.getpid()
    monkeypatch.setattr("shardkv.base.forks.getpid", lambda: pid)
    assert exit_code_of_child(other_thread_gets_the_lock) == 0


INTERRUPTED_FORK = """
import _thread, os

os.register_at_fork(before=_thread.interrupt_main)  # registered first, so it runs last
from shardkv.base.forks import fork_lock

parent = os.getpid()
try:
    os.fork()
except KeyboardInterrupt:
    print("interrupted")
if os.getpid() != parent:
    os._exit(0)
print(not fork_lock()._is_owned())
"""


def test_a_signal_during_a_fork_reaches_the_caller_and_leaves_the_lock_free():
    done = subprocess.run([sys.executable, "-c", INTERRUPTED_FORK], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["interrupted", "True"]
