"""The advice during a change of the cluster's secret: who lacks the new one, and who still accepts the old one."""

from collections.abc import Iterator, Mapping

SecretIds = Mapping[str, list[str]]
"""As `Status.secret_ids`."""


def new_secrets(ids: SecretIds) -> set[str]:
    """Return the ids of the secrets that some process has beside an older one."""
    return {own[-1] for own in ids.values() if len(own) > 1}


def without_secret(ids: SecretIds, newest: str) -> list[str]:
    """Return the processes that do not answer, or whose newest secret is another one."""
    return sorted(name for name, own in ids.items() if own[-1:] != [newest])


def with_old_secret(ids: SecretIds) -> list[str]:
    return sorted(name for name, own in ids.items() if len(own) > 1)


def secret_warnings(ids: SecretIds, problems: Mapping[str, str], *, by_host_up: bool) -> Iterator[str]:
    for problem in sorted({*problems.values()}):
        names = sorted(name for name in problems if problems[name] == problem)
        yield f"The previous secret of {', '.join(names)} is still in use. {problem}"
    if problems:  # the steps below would not end those
        return
    for new in sorted(new_secrets(ids)):
        if lacking := without_secret(ids, new):
            step = "Add it as the second line of each secret file"
            if by_host_up:
                step = "Run `shardkv host secret add --join cluster.join` on each machine, with the new join file"
            yield f"The secret is being changed, and the new one has not reached {', '.join(lacking)}. {step}."
        else:
            step = "Delete the first line of each secret file"
            if by_host_up:
                step = "Run `shardkv host secret drop-old` on each machine"
            names = with_old_secret(ids)
            yield f"All processes have the new secret, but the old one still opens {', '.join(names)}. {step}."
