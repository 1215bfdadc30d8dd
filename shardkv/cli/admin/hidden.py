"""The commands that only systemd units and the Helm chart run. A command keeps its name if its code moves."""

import click

lazy from shardkv.host import helm_hooks
lazy from shardkv.launcher import handover


@click.command("hand-over", hidden=True)
@click.argument("names", nargs=-1, required=True)
def hand_over(names: tuple[str, ...]) -> None:
    """Take these processes from the launcher of the data directory, which must be the working directory."""
    handover.main(names)


@click.command("helm-hook", hidden=True)
@click.argument("step")
@click.argument("release")
@click.argument("numbers", nargs=4, type=int, metavar="FIRST_POD PODS ROUTERS NODES_PER_POD")
def helm_hook(step: str, release: str, numbers: tuple[int, ...]) -> int:
    """Run one of the chart's jobs before or after an upgrade."""
    return helm_hooks.main(step, release, *numbers)
