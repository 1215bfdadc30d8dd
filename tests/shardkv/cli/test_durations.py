"""Every option that takes seconds also takes units."""

import random
import re

import click
import pytest

from shardkv.cli.main import cli
from shardkv.cli.options import SECONDS, SecondsType


def parameters(command):
    yield from command.params
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from parameters(command.get_command(context, name))


def test_every_duration_takes_units():
    durations = [
        each
        for each in parameters(cli)
        if not getattr(each, "is_flag", False)
        and re.search(
            "seconds|timeout", f"{each.name} {each.metavar} {each.type.name} {getattr(each, 'help', '')}", re.I
        )
    ]
    assert len(durations) > 50
    assert {each.type.convert("1h", each, None) for each in durations} == {3600}


def test_a_duration_is_the_sum_of_its_parts():
    chance = random.Random(1)
    for _ in range(200):
        hours, minutes, seconds = (chance.randrange(400) / 4 for _ in range(3))
        total = 3600 * hours + 60 * minutes + seconds
        assert SECONDS(f"{hours:g}h{minutes:g} min {seconds}s") == SECONDS(str(total)) == SECONDS(total) == total


@pytest.mark.parametrize("text", ["", "h", "1h30", "1M", "5us", "-1h", "1,5h", "nan", "-1", "2d", "9" * 500 + "s"])
def test_what_is_unclear_or_out_of_bounds_is_refused(text):
    with pytest.raises(click.BadParameter):
        SecondsType(click.FloatRange(0, 86_400))(text)
