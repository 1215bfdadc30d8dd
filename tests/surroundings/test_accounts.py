"""The account at the other end of a TCP connection, in each state that the other end can be in."""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from unittest.mock import Mock

import pytest

from shardkv.base import accounts
from shardkv.base.accounts import account_at, from_processes, peer_account
from shardkv.base.system import reset_on_close
from tests.worlds.accounts import OTHER, others_socket
from tests.worlds.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it describes Linux")

ADDRESSES = [
    ("127.0.0.1", "127.0.0.1"),
    ("127.0.0.2", "127.0.0.2"),
    ("::1", "::1"),
    ("127.0.0.1", "::ffff:127.0.0.1"),
    ("::ffff:127.0.0.1", "127.0.0.1"),
]


@pytest.fixture(params=["sock_diag", "table"])
def any_kernel(request, monkeypatch):
    """Also a kernel without netlink sockets, such as that of gVisor."""
    if request.param == "table":
        monkeypatch.setattr(socket, "AF_NETLINK", socket.AF_UNSPEC)


def family_of(host):
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@contextmanager
def connected(create=socket.socket, bound="127.0.0.1", dialed="127.0.0.1"):
    try:
        listener = socket.create_server((bound, 0), family=family_of(bound), dualstack_ipv6="::ffff:" in bound)
    except OSError, ValueError:
        pytest.skip(f"this machine has no address {bound}")
    with listener, create(family_of(dialed)) as client:
        client.connect((dialed, listener.getsockname()[1]))
        with listener.accept()[0] as accepted:
            yield client, accepted


@pytest.mark.parametrize(("bound", "dialed"), ADDRESSES)
@pytest.mark.parametrize("is_other", [False, True])
def test_an_open_or_half_closed_peer_has_its_account(any_kernel, bound, dialed, is_other):
    with connected(others_socket if is_other else socket.socket, bound, dialed) as (client, accepted):
        assert peer_account(accepted) == (OTHER if is_other else os.geteuid())
        client.shutdown(socket.SHUT_WR)
        assert accepted.recv(1) == b""
        accepted.send(b".")  # acknowledges the end
        assert peer_account(accepted) == (OTHER if is_other else os.geteuid())


def test_a_peer_that_is_bound_to_the_interface_has_its_account(any_kernel):
    def bound_to_loopback(family):
        created = others_socket(family)
        created.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        return created

    with connected(bound_to_loopback) as (_, accepted):
        assert peer_account(accepted) == OTHER


@pytest.mark.parametrize("resets", [False, True])
def test_a_closed_peer_is_never_taken_for_root(any_kernel, resets):
    def is_unknown():
        account = peer_account(accepted)
        assert account in (OTHER, None)
        return account is None

    with connected(others_socket) as (client, accepted):
        if resets:
            reset_on_close(client)
        client.close()
        until(is_unknown)


def test_a_listener_does_not_lend_its_account_to_a_connection_that_is_gone(any_kernel):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert account_at(listener.getsockname(), ("127.0.0.1", 1)) is None


def test_a_reset_during_the_lookup_gives_no_account(monkeypatch):
    def reset_and_answer(*_):
        reset_on_close(client)
        client.close()
        return 0

    with connected() as (client, accepted):
        monkeypatch.setattr(accounts, "account_at", reset_and_answer)
        assert peer_account(accepted) is None


def test_a_lookup_receives_one_socket_however_many_are_open(monkeypatch):
    sizes = []

    class Counting(socket.socket):
        def recv(self, *arguments):
            sizes.append(len(received := super().recv(*arguments)))
            return received

    with ExitStack() as stack:
        accepted = [stack.enter_context(connected())[1] for _ in range(100)]
        monkeypatch.setattr(socket, "socket", Counting)
        assert {peer_account(each) for each in accepted} == {os.geteuid()}
    assert len(sizes) == 100 and max(sizes) < 256


def test_a_peer_that_this_machine_lacks_needs_no_list_of_all_sockets(monkeypatch):
    monkeypatch.setattr(accounts, "_from_socket_table", lambda *_: pytest.fail("That stalls the event loop."))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert account_at(("127.0.0.1", 1), listener.getsockname()) is None


def test_a_kernel_without_any_lookup_gives_no_account(monkeypatch, tmp_path):
    with connected() as (_, accepted):
        monkeypatch.setattr(socket, "socket", Mock(side_effect=OSError))
        monkeypatch.setattr(accounts, "_PROC", tmp_path)
        assert peer_account(accepted) is None


IN_NAMESPACE = """
import socket
from shardkv.base.accounts import is_own_account, peer_account
print(is_own_account(peer_account(socket.socket(fileno=0))))
"""


@pytest.mark.parametrize(
    ("runs_as", "is_other", "is_served"), [(OTHER, True, False), (1000, True, False), (1000, False, True)]
)
def test_a_user_namespace_does_not_make_another_account_the_owner(runs_as, is_other, is_served):
    unshare = ["unshare", f"--map-user={runs_as}"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("this machine allows no user namespaces")
    with connected(others_socket if is_other else socket.socket) as (_, accepted):
        printed = subprocess.check_output([*unshare, sys.executable, "-c", IN_NAMESPACE], stdin=accepted, text=True)
    assert printed == f"{is_served}\n"


def test_other_systems_search_the_processes(monkeypatch):
    monkeypatch.setattr("psutil.pids", lambda: [os.getpid()])
    with connected() as (client, accepted):
        ends = accepted.getpeername(), accepted.getsockname()
        assert from_processes(*ends) == os.geteuid()
        client.close()
        assert from_processes(*ends) is None
