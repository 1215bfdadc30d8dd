"""Certificates, and a cluster with TLS and users whose processes have no Unix sockets."""

import contextlib
import itertools

from shardkv import Admin, Client
from shardkv.base.data_directory import make_secret, read_secret
from shardkv.client.core.connection_settings import to_target
from shardkv.transport.security.certificates import create_authority, issue
from shardkv.transport.tls import Tls
from tests.worlds.wired_cluster import WiredCluster

NAMES = ("shardkv", "127.0.0.1")


class Pki:
    """A CA, a certificate and a secret in `directory`."""

    def __init__(self, directory, names=NAMES, days=365):
        directory.mkdir(exist_ok=True)
        self.ca, self.cert, self.key = (directory / f"{name}.pem" for name in ("ca", "cert", "key"))
        self.secret = directory / "secret"
        make_secret(self.secret)
        self.authority = create_authority()
        self.ca.write_text(self.authority.certificate)
        self.renew(names, days)

    def renew(self, names=NAMES, days=365):
        issue(self.authority, names, days=days).write(self.cert, self.key)

    def tls(self, mode="require"):
        return Tls(str(self.ca), str(self.cert), str(self.key), name="shardkv", mode=mode)

    def config(self, mode="require", users=True):
        tls = f'[tls]\nca_file = "{self.ca}"\ncert_file = "{self.cert}"\nkey_file = "{self.key}"\nmode = "{mode}"\n'
        return (
            f'[cluster]\nsecret_file = "{self.secret}"\n[auth]\nrequired = {str(users).lower()}\n{tls if mode else ""}'
        )


class SecureCluster(WiredCluster):
    """`client` and `admin` act as the owner. A section [cluster] must come last in `config`."""

    def __init__(self, directory, *, config="", nodes=2, routers=1, partition="hash"):
        self.pki = Pki(directory / "tls")
        self.ca_file = self.pki.ca
        self._numbers = itertools.count(1)
        before, _, cluster = config.partition("[cluster]\n")
        super().__init__(
            directory,
            partition=partition,
            nodes=nodes,
            routers=routers,
            config=before + self.pki.config().replace("[cluster]\n", f"[cluster]\n{cluster}"),
        )

    def reach(self, addresses):
        return to_target(addresses, ca_file=self.ca_file).with_identity(secret=read_secret(self.pki.secret))

    def admin(self):
        return Admin(self.addresses, ca_file=self.ca_file, secret_file=self.pki.secret)

    def new_user(self, *rights, password=None, **where):
        """Add a user, and return the options of its clients."""
        name = f"user-{next(self._numbers)}"
        with self.admin() as admin:
            password = admin.add_user(name, password=password)
            for right in rights:
                admin.grant(name, right, **where)
        return {"user": name, "password": password, "ca_file": self.ca_file}

    def routed_rows(self):
        """Return the number of reads and writes that have passed the router."""
        with Client(self.reach(self.addresses[0])) as db:
            counts = db.status()["router"]["requests"]
        return counts["read"] + counts["write"]


@contextlib.contextmanager
def secure_cluster(directory, **options):
    with contextlib.closing(SecureCluster(directory, **options)) as world:
        world.start()
        yield world
