"""All commands, for the tests that cover each of them."""

import click

from shardkv.cli.main import cli


def commands(group=cli, path=""):
    """Yield (name, command) for each command that is no group."""
    for name in group.list_commands(None):
        command = group.get_command(click.Context(group), name)
        yield from commands(command, f"{path}{name} ") if isinstance(command, click.Group) else [(path + name, command)]
