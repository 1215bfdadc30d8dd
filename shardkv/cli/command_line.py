"""The rules for the options of every command, applied before the command parses them.

Invariants: an option before the command is moved behind it, so it is honored or refused exactly as if it stood there.
No option takes an empty value, as from a variable that is not set, unless MAY_BE_EMPTY lists it.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import click

from shardkv.cli.options import ListingGroup

MAY_BE_EMPTY = {
    *("--default", "--null"),  # the empty text
    *("--cursor", "--after", "--start", "--split-at"),  # the beginning
    *("--zone", "--advertise", "node run --host"),  # none, as units pass it
}
"""The options, of all commands or of one, for which an empty value has a meaning of its own."""


class CommandLine(NamedTuple):
    """The words after `shardkv` and its own options."""

    names: list[str]
    command: click.Command
    """The one that the names lead to. A group, if a name is missing or unknown."""
    words: list[str]

    @classmethod
    def read(cls, ctx: click.Context, args: list[str]) -> CommandLine:
        names: list[str] = []
        command = ctx.command
        while args and isinstance(command, click.Group) and (found := command.get_command(ctx, args[0])):
            names, command, args = [*names, args[0]], found, args[1:]
        if isinstance(command, ListingGroup) and command.is_unnamed(ctx, args):
            return cls([*names, "list"], command.commands["list"], args)
        return cls(names, command, args)

    def with_options(self, ctx: click.Context, options: Mapping[str, str | None]) -> CommandLine:
        """Add the options that stood before the command. Raises UsageError if the command lacks one."""
        given = {f"--{name}": value for name, value in options.items() if value is not None}
        words = [f"{flag}={value}" for flag, value in given.items()]
        if isinstance(self.command, click.Group):  # it prints its help, or refuses an unknown name or these options
            return self if self.words[:1] != ["--"] else self._replace(words=[*words, *self.words])
        if lacking := given.keys() - {flag for each in self.command.params for flag in each.opts}:
            raise click.UsageError(f"{min(lacking)} does not apply to `{' '.join(self.names)}`. Leave it out.", ctx)
        return self._replace(words=[*words, *self.words])

    def given_options(self) -> dict[str, Any]:
        """Return the text of each option that is given, by its flag. This runs none of the command's code."""
        lenient = {"resilient_parsing": True, "ignore_unknown_options": True}
        ctx = click.Context(self.command, **{**self.command.context_settings, **lenient})
        values, _, given = self.command.make_parser(ctx).parse_args([*self.words])
        options = [each for each in given if isinstance(each, click.Option)]
        return {max(each.opts, key=len): values.get(each.name or "") for each in options}

    def refuse_empty_options(self, ctx: click.Context) -> None:
        """Raise UsageError for an empty value."""
        for flag, value in self.given_options().items():
            is_empty = "" in value if isinstance(value, list | tuple) else value == ""
            if is_empty and MAY_BE_EMPTY.isdisjoint([flag, " ".join([*self.names, flag])]):
                raise click.UsageError(f"{flag} is empty. Give it a value, or leave it out.", ctx)
