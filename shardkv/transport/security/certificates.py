"""Creates a certificate authority (CA) and issues certificates. Needs the extra `tls`; using certificates does not.

Keys are ECDSA P-256, which every TLS client supports, and whose handshakes cost a server less than those of RSA.
"""

import ipaddress
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from shardkv.base.extras import install_command
from shardkv.errors import InvalidArgument, LaunchError

try:
    from cryptography import x509
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError:  # the commands of `host` import this file also for a cluster without TLS
    _HAS_CRYPTOGRAPHY = False
else:
    _HAS_CRYPTOGRAPHY = True

VALID_DAYS = 3650
AUTHORITY_DAYS = 5 * VALID_DAYS
"""Clients check the dates of the whole chain, so a CA must outlast its certificates and their renewals."""
CLOCK_MARGIN = timedelta(days=1)
"""A certificate is valid from this long before it was issued, for machines whose clocks are behind."""
COMMON_NAME_LENGTH_MAX = 64


@dataclass(frozen=True, slots=True)
class KeyPair:
    """A certificate and its private key, both as PEM."""

    certificate: str
    key: str = field(repr=False)

    @classmethod
    def read(cls, cert_file: Path, key_file: Path) -> KeyPair:
        """Read both files. Raises OSError."""
        return cls(cert_file.read_text("ascii", "replace"), key_file.read_text("ascii", "replace"))

    def write(self, cert_file: Path, key_file: Path) -> None:
        """Replace each file atomically. Only the owner can read the key. Raises OSError."""
        _replace(key_file, self.key, 0o600)
        _replace(cert_file, self.certificate, 0o644)


def create_authority(name: str = "shardkv", *, days: float = AUTHORITY_DAYS) -> KeyPair:
    """Create a CA. Its name gets a random suffix, so that one file can hold the CAs of several clusters."""
    _require_cryptography()
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(f"{name[:40]} CA {os.urandom(4).hex()}")
    return _signed(_builder(subject, key, days, is_ca=True).issuer_name(subject), key, key)


def issue(authority: KeyPair, names: Iterable[str], *, days: float = VALID_DAYS) -> KeyPair:
    """Issue a certificate for host names and IP addresses. It is valid for a server and for a client.

    Raises InvalidArgument if a name or the CA is invalid.
    """
    _require_cryptography()
    alternatives = list(dict.fromkeys(map(_alternative_name, names)))
    try:
        issuer = x509.load_pem_x509_certificate(authority.certificate.encode())
        signer = serialization.load_pem_private_key(authority.key.encode(), None)
    except ValueError, TypeError:
        raise InvalidArgument("The certificate or the key of the CA is damaged.") from None
    if not isinstance(signer, ec.EllipticCurvePrivateKey) or signer.public_key() != issuer.public_key():
        raise InvalidArgument("The key of the CA is not the ECDSA key of its certificate.")
    key = ec.generate_private_key(ec.SECP256R1())
    purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    builder = (
        _builder(_subject(str(alternatives[0].value)), key, days, is_ca=False)
        .issuer_name(issuer.subject)
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(purposes, critical=False)
    )
    return _signed(builder, key, signer)


def covers(certificate: str, names: Iterable[str], *, ca: str, days: float = 30) -> bool:
    """Return whether a certificate was issued by `ca`, has all `names`, and stays valid for `days`."""
    _require_cryptography()
    wanted = set(map(_alternative_name, names))
    try:
        parsed = x509.load_pem_x509_certificate(certificate.encode())
        parsed.verify_directly_issued_by(x509.load_pem_x509_certificate(ca.encode()))
        present = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, InvalidSignature, x509.ExtensionNotFound:
        return False
    return wanted <= set(present) and parsed.not_valid_after_utc > datetime.now(UTC) + timedelta(days)


def renewed(authority: KeyPair, certificate: str) -> KeyPair | None:
    """Issue a certificate again, with the same names. None: it is damaged, or from another CA."""
    if not covers(certificate, (), ca=authority.certificate, days=-AUTHORITY_DAYS):
        return None
    extensions = x509.load_pem_x509_certificate(certificate.encode()).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return issue(authority, [str(name.value) for name in names])


def _require_cryptography() -> None:
    if not _HAS_CRYPTOGRAPHY:
        hint = f"Run `{install_command('tls')}`."
        raise LaunchError("Creating certificates needs the package cryptography.", hint=hint)


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name.strip("[]").partition("%")[0]))
    except ValueError:
        try:
            return x509.DNSName(name.encode("idna").decode().lower())
        except ValueError:
            raise InvalidArgument(f"{name!r} is neither a host name nor an IP address.") from None


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:COMMON_NAME_LENGTH_MAX])])


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: float, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Start a certificate with the extensions that strict verification, Python's default, requires."""
    now = datetime.now(UTC)
    end = now + timedelta(days)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, end) - CLOCK_MARGIN)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _signed(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey
) -> KeyPair:
    signer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    certificate = builder.add_extension(signer_id, critical=False).sign(signer, hashes.SHA256())
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(pem).decode(), private.decode())


def _replace(path: Path, text: str, mode: int) -> None:
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="ascii") as file:
        file.write(text)
        file.flush()
        os.fchmod(file.fileno(), mode)
        os.fsync(file.fileno())
    temporary.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
