"""The warnings about certificates that are about to expire, or that could not be replaced."""

from collections.abc import Mapping

from shardkv.base.units import counted
from shardkv.topology.view import Topology

DAY_S = 86_400
WARNING_DAYS = 30


def reload_warnings(problems: Mapping[str, str]) -> list[str]:
    """Return a sentence for each group of processes that have not loaded their changed TLS files for one reason."""
    groups: dict[str, list[str]] = {}
    for name, problem in sorted(problems.items()):
        groups.setdefault(" ".join(problem.split()), []).append(name)
    return [
        f"The previous TLS certificate of {', '.join(names)} is still in use. {problem} Correct the files."
        for problem, names in groups.items()
    ]


def renewal_of(topology: Topology) -> str:
    """Return how to renew the certificates of this kind of cluster."""
    own = "Replace the files of a certificate from your own CA. Neither needs a restart."
    if topology.by_host_up:
        return f"Run `shardkv host renew-certificates --join cluster.join` on each machine. {own}"
    if any(meta.address.startswith("unix:") for meta in topology.metas.values()):
        return f"Run `shardkv cluster renew-certificate`. {own}"
    return "Replace the files; that needs no restart. For the Helm chart, docs/kubernetes.md has the commands."


def expiry_warnings(
    expiries: Mapping[str, int], now_s: float, remedy: str = "`shardkv cluster status` says how to renew it."
) -> list[str]:
    """Return a sentence for each group of processes whose certificates expire soon. `expiries`: Unix times by name."""
    groups: dict[str, list[str]] = {}
    for name, expiry in sorted(expiries.items()):
        days = int((expiry - now_s) // DAY_S) + 1
        if days <= WARNING_DAYS:
            groups.setdefault(f"expires within {counted(days, 'day')}" if days > 0 else "has expired", []).append(name)
    return [f"The TLS certificate or CA of {', '.join(names)} {when}. {remedy}" for when, names in groups.items()]
