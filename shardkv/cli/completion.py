"""Tab completion in bash, zsh and fish: the scripts, and the answers to their calls. click finds the candidates.

Invariant: a stored name reaches the command as one argument, exactly as it is, or is not offered. Anyone who can write
a key chooses its text. zsh and fish quote what they insert; bash does not, so its answers are quoted here.

Users save a script to a file, so click's own scripts may call too. Those for bash and fish split and expand an answer,
and get only names that need no quoting. Ours set COMP_TYPED.
"""

import os
import re
from typing import Any, NamedTuple

import click
from click.shell_completion import CompletionItem, ShellComplete, ZshComplete

VARIABLE = "_SHARDKV_COMPLETE"
PLAIN = re.compile(r"[\w@+=:./-]*")

BASH_SCRIPT = r"""_shardkv_completion() {
    local line
    COMPREPLY=()
    while IFS= read -r line; do
        case $line in
            dir,*) compopt -o dirnames ;;
            file,*) compopt -o default ;;
            plain,*) COMPREPLY+=("${line#plain,}") ;;
        esac
    done < <(COMP_TYPED="${COMP_LINE:0:COMP_POINT}" COMP_REPLACED="$2" _SHARDKV_COMPLETE=bash_complete "${1/#\~/$HOME}")
}
complete -o nosort -F _shardkv_completion shardkv
"""

FISH_SCRIPT = r"""function _shardkv_completion
    set -l words (commandline -opc | string join \n | string collect)
    set -l typed (commandline -ct | string unescape | string collect)
    for line in (env COMP_WORDS="$words" COMP_TYPED="$typed" _SHARDKV_COMPLETE=fish_complete shardkv)
        set -l item (string split -m 1 , -- $line)
        switch $item[1]
            case dir
                __fish_complete_directories $item[2]
            case file
                __fish_complete_path $item[2]
            case plain
                printf '%%s\n' $item[2]
        end
    end
end
complete --no-files --command shardkv --arguments '(_shardkv_completion)'
"""


class TypedWord(NamedTuple):
    """A word of an unfinished line, without its quoting."""

    text: str
    start: int
    quote: str = ""
    """The quote that is still open at its end."""
    is_expanded: bool = False
    """Whether the shell would replace a part of it, such as a variable."""


def typed_words(line: str, escapable: str = '$`"\\') -> list[TypedWord]:
    """Split an unfinished line as a POSIX shell would. The last word is the one at the cursor, and may be empty.

    `escapable`: the characters that a backslash escapes between double quotes.
    """
    words, text, start, quote, is_expanded = [], "", 0, "", False
    letters = enumerate(line)
    for at, letter in letters:
        if letter == quote or (letter in "'\"" and not quote):
            quote = "" if quote else letter
        elif letter == "\\" and quote != "'":
            _, following = next(letters, (0, ""))
            text += following if not quote or following in escapable else letter + following
        elif letter in " \t\n" and not quote:
            words += [TypedWord(text, start, "", is_expanded)] * (at > start)
            text, start, is_expanded = "", at + 1, False
        else:
            text += letter
            is_expanded |= letter in "$`" and quote != "'"
    return [*words, TypedWord(text, start, quote, is_expanded)]


class Candidates(ShellComplete):
    """Finds the whole words that can replace the one at the cursor."""

    def get_completions(self, args: list[str], incomplete: str) -> list[CompletionItem[Any]]:
        option = re.match(r"(--[\w-]+=)?", incomplete)
        assert option is not None
        return [
            CompletionItem(option[0] + item.value, help=item.help if (item.help or "").isprintable() else None)
            if item.type == "plain"
            else item
            for item in super().get_completions(args, incomplete)
            if item.value.isprintable()
        ]


class _Bash(Candidates):
    source_template = BASH_SCRIPT

    def complete(self) -> str:
        """Answer with what replaces the end of the word: bash starts anew after `:`, `=` and an open quote."""
        is_ours = "COMP_TYPED" in os.environ
        line, replaced = (os.environ["COMP_TYPED"], os.environ["COMP_REPLACED"]) if is_ours else _line_of_words()
        *before, word = typed_words(line)
        if word.is_expanded or not line.endswith(replaced):
            return ""
        kept = typed_words(line[word.start : len(line) - len(replaced)])[-1]
        answers = []
        for item in self.get_completions([each.text for each in before[1:]], word.text):
            rest = item.value.removeprefix(kept.text)
            if item.type != "plain":
                answers.append(f"{item.type},")
            elif item.value.startswith(kept.text) and (is_ours or PLAIN.fullmatch(rest)):
                answers.append(f"plain,{_for_bash(rest, kept.quote)}")
        return "\n".join(answers)


def _line_of_words() -> tuple[str, str]:
    """Return the line up to the cursor and the text to replace, from the pieces that click's script passes."""
    pieces = os.environ["COMP_WORDS"].split("\n")[: int(os.environ["COMP_CWORD"]) + 1]
    line = re.sub(r"\n([:=@]+)(?:\n(?!$)|$)", r"\1", "\n".join(pieces)).replace("\n", " ")
    replaced = re.search(f"[^{quote}]*$" if (quote := typed_words(line)[-1].quote) else r"@?[^ :=@]*$", line)
    assert replaced is not None
    return line, replaced[0]


def _for_bash(text: str, quote: str) -> str:
    """Quote a text that follows an open quote, if there is one. bash closes that quote."""
    if not quote:
        return "".join(letter if PLAIN.fullmatch(letter) else f"\\{letter}" for letter in text)
    if quote == "'":
        text = text.replace("'", "'\\''")
    else:
        text = re.sub(r'[$`"\\]', r"\\\g<0>", text).replace("!", '"\\!"')
    # Readline takes a quote at either end of the answer for the opening or the closing one.
    return quote * text.startswith(quote) + text + quote * text.endswith(quote)


class _Zsh(Candidates, ZshComplete):
    def complete(self) -> str:
        words = typed_words(os.environ["COMP_WORDS"], '$`"\\!')
        *before, word = words[1 : int(os.environ["COMP_CWORD"]) + 1] or [TypedWord("", 0)]
        items = [] if word.is_expanded else self.get_completions([each.text for each in before], word.text)
        return "\n".join(map(self.format_completion, items))


class _Fish(Candidates):
    source_template = FISH_SCRIPT

    def complete(self) -> str:
        if is_ours := "COMP_TYPED" in os.environ:
            before, typed = os.environ["COMP_WORDS"].split("\n"), os.environ["COMP_TYPED"]
        else:
            *before, typed = (each.text for each in typed_words(os.environ["COMP_WORDS"]))
        return "\n".join(
            f"{item.type},{item.value}" + (f"\t{item.help}" if item.help else "")
            for item in self.get_completions(before[1:], typed)
            # fish leaves a tilde at the start unquoted
            if item.type != "plain" or (not item.value.startswith("~") if is_ours else PLAIN.fullmatch(item.value))
        )


SHELLS: dict[str, type[ShellComplete]] = {"bash": _Bash, "zsh": _Zsh, "fish": _Fish}


def answer(cli: click.Command, instruction: str) -> int:
    """Answer the call of a script, such as "bash_complete", and return the exit code."""
    shell, _, action = instruction.partition("_")
    if shell not in SHELLS or action not in ("source", "complete"):
        return 1
    completer = SHELLS[shell](cli, {}, "shardkv", VARIABLE)
    click.echo(os.fsencode(completer.source() if action == "source" else completer.complete()))
    return 0


@click.command()
@click.argument("shell", type=click.Choice([*SHELLS]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> int:
    """Print the completion script of a shell. It completes commands, options, keys, nodes, keyspaces and jobs.

    A completed key is quoted for the shell. Keys that `scan` prints with escapes are offered after --escaped.

    \b
    Example, for ~/.bashrc, ~/.zshrc or ~/.config/fish/config.fish:
      eval "$(shardkv completion bash)"
      eval "$(shardkv completion zsh)"
      shardkv completion fish | source
    """
    return answer(ctx.find_root().command, f"{shell}_source")
