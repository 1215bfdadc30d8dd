"""The machine that an address in the topology belongs to. Pure."""

LOCAL = "localhost"


def host_in(address: str) -> str:
    """Return the host in HOST:PORT, or in the URL of a member of etcd."""
    if address.startswith("unix:"):
        return LOCAL
    return address.rpartition("/")[2].rpartition(":")[0].strip("[]")
