"""Certificates as companies have them: intermediate CAs, files with more than one chain, renewals that go wrong."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from shardkv.transport.security.certificates import create_authority, issue
from shardkv.transport.tls import Tls
from tests.cases import long_only
from tests.worlds.waiting import until

PEM = serialization.Encoding.PEM


class Issued:
    """Without `host` it is a CA. `days`: from when to when it is valid."""

    def __init__(self, name, by=None, days=(-1, 365), host=None, key=None, usage=ExtendedKeyUsageOID.SERVER_AUTH):
        self.key, self.name = (
            key or ec.generate_private_key(ec.SECP256R1()),
            x509.Name.from_rfc4514_string(f"CN={name}"),
        )
        by, times = by or self, [datetime.now(UTC) + timedelta(day) for day in days]
        made = x509.CertificateBuilder(by.name, self.name, self.key.public_key(), x509.random_serial_number(), *times)
        made = made.add_extension(x509.BasicConstraints(not host, None), critical=True)
        if host:
            made = made.add_extension(x509.SubjectAlternativeName([x509.DNSName(host)]), critical=False)
            made = made.add_extension(x509.ExtendedKeyUsage([usage]), critical=False)
        self.pem = made.sign(by.key, hashes.SHA256()).public_bytes(PEM)


def write(pki, authorities, chain):
    pki.ca.write_bytes(b"".join(one.pem for one in authorities))
    pki.cert.write_bytes(b"".join(one.pem for one in chain))
    pki.key.write_bytes(
        chain[0].key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def connect(client, server):
    ours, theirs = client.connect("shardkv", is_entry=True), server.accept()
    while not (ours.shake(theirs.output()) & theirs.shake(ours.output())):
        pass
    return ours.fingerprint


def days_left(tls):
    return round((tls.contexts().expires_s - time.time()) / 86400)


@pytest.fixture(autouse=True)
def _reload_at_once(monkeypatch):
    monkeypatch.setattr("shardkv.transport.tls.RELOAD_INTERVAL_S", -1)


def test_an_intermediate_ca_is_enough_for_clients_and_between_processes(pki):
    team = Issued("team", Issued("root"))
    write(pki, [team], [Issued("db", team, host="shardkv")])
    assert connect(Tls(str(pki.ca)), pki.tls()) == connect(pki.tls(), pki.tls())


def test_the_expiry_is_that_of_the_chain_in_use(pki):
    root, other, past = Issued("root", days=(-9, 5)), Issued("next", days=(-1, 900)), Issued("past", days=(-9, -2))
    team, again = Issued("team", root, (-1, 50)), Issued("root", days=(-1, 700), key=root.key)
    leaf = Issued("db", team, host="shardkv")
    for authorities, chain, days in [
        ([other, root], [leaf, team], 5),
        ([team, past], [leaf, past], 50),
        ([root, again], [leaf, team], 50),
        ([again, root], [leaf, team], 50),
        ([past, other], [Issued("db", past, host="shardkv")], -2),
        ([other], [leaf], 365),
    ]:
        write(pki, authorities, chain)
        assert days_left(pki.tls()) == days


@pytest.mark.parametrize(
    ("reason", "options"),
    [
        ("has expired", {"days": (-9, -1)}),
        ("trusted CA", {"by": Issued("stranger")}),
        *long_only(
            ("not valid yet", {"days": (1, 9)}),
            ("host name 'shardkv'", {"host": "other"}),
            ("not valid for a server", {"usage": ExtendedKeyUsageOID.CLIENT_AUTH}),
        ),
    ],
)
def test_a_certificate_that_clients_would_refuse_replaces_no_working_one(pki, caplog, reason, options):
    ca = Issued("ca")
    good, bad = Issued("db", ca, host="shardkv"), Issued("db", **{"by": ca, "host": "shardkv"} | options)
    write(pki, [ca], [good])
    server, client = pki.tls(), Tls(str(pki.ca))
    first = connect(client, server)
    write(pki, [ca], [bad])
    assert connect(client, server) == connect(client, server) == first
    assert reason in server.problem and caplog.text.count("certificates_not_reloaded") == 1
    write(pki, [ca], [good])
    assert connect(client, server) == first and not server.problem
    write(pki, [ca], [Issued("db", ca, host="shardkv")])
    assert connect(client, server) != first


def test_a_certificate_without_the_name_and_ca_of_the_cluster_is_renewed_but_not_by_an_expired_one(pki):
    ca, public = Issued("ca"), Issued("public")
    write(pki, [ca], [Issued("db", public, host="db.example")])
    server = pki.tls()
    for days, expected in (((-9, -1), 365), ((-1, 90), 90)):
        write(pki, [ca], [Issued("db", public, days, host="db.example")])
        assert days_left(server) == expected


def test_a_new_ca_outlasts_its_certificate_and_a_renewal():
    authority = create_authority()
    ca, leaf = (
        x509.load_pem_x509_certificate(one.certificate.encode()) for one in (authority, issue(authority, ["a"]))
    )
    assert ca.not_valid_after_utc - leaf.not_valid_after_utc > leaf.not_valid_after_utc - leaf.not_valid_before_utc


@pytest.mark.long
def test_the_status_says_why_a_certificate_was_not_loaded(world):
    try:
        world.pki.renew(days=-1)
        with world.admin() as admin:
            until(lambda: "router-1" in admin.status().certificate_problems)
            assert any("still in use" in text and "has expired" in text for text in admin.status().advice)
    finally:
        world.pki.renew()
