"""`shardkv shell`: runs `shardkv` commands, one per line, with history and completion on a terminal.

Invariants: an error or Ctrl-C ends the current command, not the shell. But piped input ends at a `use` that fails,
since its next lines would change the wrong keyspace. Its exit code is the highest one of all lines.
"""

import shlex
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import click
lazy from prompt_toolkit import PromptSession
lazy from prompt_toolkit.completion import CompleteEvent, Completer, Completion
lazy from prompt_toolkit.document import Document
lazy from prompt_toolkit.history import FileHistory, History, InMemoryHistory

from shardkv.cli.data.key_commands import put
from shardkv.cli.data.shell_line import split_line
from shardkv.cli.main import INTERRUPTED, USAGE, cli, exit_code, list_by_task, main
from shardkv.cli.options import DEFAULT_KEYSPACE, ClientOptions, with_target
from shardkv.cli.progress import cancel_slow_message
from shardkv.cli.terminal import echo
from shardkv.errors import AuthError, DeadlineExceeded, ShardKVError, ShardUnavailable
lazy from shardkv.cli.completion import Candidates, typed_words
lazy from shardkv.client.core.connection_settings import to_target

HISTORY_FILE = "~/.shardkv_history"
PUT_OPTIONS = {name: not each.is_flag for each in put.params if isinstance(each, click.Option) for name in each.opts}
OWN_COMMANDS = {
    "use KEYSPACE": "Use another keyspace for the next lines.",
    "help COMMAND": "Show the options of a command.",
    "quit": "Leave the shell; so do `exit` and Ctrl-D.",
}
NOT_LISTED = {"shell", "completion", "web", "host", "meta", "node", "router", "store"}
"""Commands that work, but are of little use in the shell."""
VALUES_HELP = """The value of `put` stays as you type it, up to the options at the end of the line:
  put user:7 {"name": "Ann"} --ttl 60
  put "two words" 'these quotes are removed, and --ttl is text'"""

Session = dict[str, Any]
"""The open client and its options, shared by all lines as the `obj` of their click context."""


@click.command()
@with_target
def shell(target: ClientOptions) -> int:
    """Start an interactive shell. Type commands without `shardkv`; `help` lists them, `use KEYSPACE` selects a
    keyspace, and `quit` or Ctrl-D exits.

    Quote a key with spaces as in other shells: "two words". The value of `put` is the rest of the line, up to the
    options at its end, so that you can type JSON and # as they are; surrounding quotes are removed. Quote a value
    that contains a word such as --all. A key keeps a backslash before a letter, a digit or another backslash, so that
    you can paste it from `scan`.

    If standard input is not a terminal, the shell runs the commands in it, one per line.

    \b
    Example:
      shardkv shell
      echo 'scan user:1000 user:2000' | shardkv shell
    """
    cancel_slow_message()  # it waits for the user, not for the cluster
    with target.client() as db:
        routers = to_target(target.router)  # the keyspace is kept apart, since `use` changes it
        session = {**vars(target), "client": db}
        session.update(router=routers.with_keyspace(None), named_keyspace=routers.named_keyspace)
        try:
            return _run_interactive(session, target) if sys.stdin.isatty() else _run_piped(session)
        finally:
            session["client"].close()


def _run_piped(session: Session) -> int:
    highest_code = 0
    for line in sys.stdin:
        code = run_line(session, line)
        if code is None or code == INTERRUPTED:
            return code or highest_code
        highest_code = max(highest_code, code)
        if code and line.split()[0].lower() == "use":
            echo("The remaining lines were not run.", err=True)
            break
    return highest_code


def run_line(session: Session, line: str) -> int | None:
    """Run one line and return its exit code, or None if the line ends the shell."""
    try:
        words, doubtful = split_line(line.strip(), PUT_OPTIONS)
    except ValueError as error:
        click.echo(f'Error: Cannot parse the line: {error}. Quote words as in "a b".', err=True)
        return USAGE
    if not words:
        return 0
    if words[0] in ("quit", "exit"):
        return None
    if words[0] == "use":
        return _use(session, [*map(str, words[1:])])
    if words[0] in ("help", "?"):
        if not words[1:] or words[1] in ("use", "help", "quit", "exit"):
            return _print_help()
        words = [*words[1:], "--help"]
    if words[0] in ("shardkv", "shell"):
        click.echo("Error: You are already in the shardkv shell. Omit the first word.", err=True)
        return USAGE
    if doubtful:
        echo(
            f"Error: {doubtful} is not an option of `put` at the end of the line, so nothing was stored. If it is part "
            "of the value, quote the value. Otherwise see `help put`.",
            err=True,
        )
        return USAGE
    return main(words, obj=session)


def _use(session: Session, names: list[str]) -> int:
    """Select a keyspace for the session, unless it is known not to exist."""
    if len(names) != 1:
        echo(f"Error: Name one keyspace, as in `use {session['keyspace']}`. `keyspace list` shows them.", err=True)
        return USAGE
    target = ClientOptions(session["router"], names[0], session["timeout_s"])
    try:
        with ExitStack() as at_end:
            db = at_end.enter_context(target.client())
            with suppress(AuthError, ShardUnavailable, DeadlineExceeded):  # other keys may be allowed, or available
                db.exists(b"k")
            at_end.pop_all()
    except ShardKVError as error:
        echo(f"Error: {error}", err=True)
        return exit_code(error)
    session["client"].close()
    session.update(keyspace=target.keyspace, named_keyspace=target.keyspace, client=db)
    echo(f"Using {target}.")
    return 0


def _print_help() -> int:
    formatter = click.HelpFormatter(max_width=120)
    list_by_task(formatter, without=NOT_LISTED)
    with formatter.section("Only in the shell"):
        formatter.write_dl([*OWN_COMMANDS.items()])
    click.echo(f"{formatter.getvalue()}\n{VALUES_HELP}")
    return 0


def _run_interactive(session: Session, target: ClientOptions) -> int:
    """Prompt for lines until one ends the shell. Ctrl-C interrupts a command or clears the line."""
    prompt = _prompt(session)
    click.echo(f"Connected to {target}. Type `help` for a list of commands.")
    while True:
        try:
            keyspace = "" if session["keyspace"] == DEFAULT_KEYSPACE else f":{session['keyspace']}"
            if run_line(session, prompt.prompt(f"shardkv{keyspace}> ")) is None:
                return 0
        except KeyboardInterrupt:
            continue
        except EOFError:
            return 0


def _prompt(session: Session) -> PromptSession[str]:
    class Words(Completer):
        """Completes the words of a line, with the candidates of the command line's completion."""

        def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterator[Completion]:
            *before, word = typed_words(document.text_before_cursor)
            start = word.start - document.cursor_position
            candidates = Candidates(cli, {"obj": session}, "", "")
            for item in candidates.get_completions([each.text for each in before], word.text):
                yield Completion(shlex.quote(item.value), start_position=start, display_meta=item.help or "")

    path = Path(HISTORY_FILE).expanduser()
    try:
        path.touch(mode=0o600)
        history: History = FileHistory(str(path))
    except OSError:
        history = InMemoryHistory()
    return PromptSession(history=history, completer=Words(), complete_in_thread=True, complete_while_typing=False)
