"""The secret and certificates of a machine or of a Helm release, by file name. They never include the key of a CA."""

from collections.abc import Mapping, Sequence
from typing import Any

from shardkv.host.join_file import JoinFile, new_join_file
from shardkv.servers.config import TlsSection
from shardkv.transport.security.certificates import covers, issue

PUBLIC = ("ca.pem", "cert.pem", "etcd-ca.pem", "etcd-cert.pem")
PRIVATE = ("key.pem", "etcd-key.pem", "secret")
_LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")


def credentials_for(join: JoinFile, addresses: Sequence[str], present: Mapping[str, str]) -> dict[str, str]:
    """Return all files. Certificates in `present` are kept if they are still valid, or come from another CA."""
    present = {str(name): text for name, text in join.certificates.items()} | {**present}
    tls_name = str(join.settings.get("tls", {}).get("name", TlsSection().name))
    files = {"secret": f"{join.secret}\n", **present}
    for prefix, authority, more in (("", join.ca, [tls_name]), ("etcd-", join.etcd_ca, [])):
        ca, cert, key = (f"{prefix}{part}.pem" for part in ("ca", "cert", "key"))
        names = [*addresses, *more, *_LOCAL_NAMES]
        is_complete = {ca, cert, key} <= present.keys()
        is_ours = files.setdefault(ca, authority.certificate) == authority.certificate
        if not is_complete or (is_ours and not covers(files[cert], names, ca=files[ca])):
            issued = issue(authority, names)
            files[key], files[cert] = issued.key, issued.certificate
    return files


def kubernetes_secret(release: str, namespace: str, more_names: Sequence[str]) -> dict[str, Any]:
    """Return the manifest of a Secret with new credentials, for the Services that the Helm chart creates."""
    domains = ("", f".{namespace}", f".{namespace}.svc", f".{namespace}.svc.cluster.local")
    names = [service + domain for service in (release, f"{release}-web") for domain in domains]
    names += [f"*.{release}-meta.{namespace}.svc", *more_names]
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": release, "namespace": namespace},
        "stringData": credentials_for(new_join_file([]), names, {}),
    }
