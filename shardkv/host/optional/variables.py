"""The environment of an optional service. Its file has lines NAME=VALUE, which both systemd and a shell can read.

Invariant: no message has a value, or any part of a line that could not be parsed.
"""

import os
import re
import shlex
from collections.abc import Mapping
from pathlib import Path

from shardkv.backup.location.key_file import KEY_VARIABLE
from shardkv.errors import InvalidArgument
from shardkv.host.optional.record import ServiceRecord, variables_file

_S3 = re.compile(r"(AWS|SHARDKV_S3)_\w+", re.ASCII)
_NETWORK = re.compile(r"(?i:(HTTPS?|ALL|NO)_PROXY)|SSL_CERT_(FILE|DIR)")
_ASSIGNMENT = re.compile(r"(?:export\s+)?([A-Za-z_]\w*)=(.*)", re.ASCII)


def parse_variables(text: str, source: str) -> dict[str, str]:
    """Return the variables in the text of a file. Raises InvalidArgument."""
    variables = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        found = _ASSIGNMENT.fullmatch(line)
        value = _unquoted(found[2]) if found else None
        if found is None or value is None:
            raise InvalidArgument(
                f"Line {number} of {source} is not NAME=VALUE.",
                hint="Write one variable on each line, and put a value with spaces between quotes.",
            )
        if not (_is_for_s3(found[1]) or found[1] in (KEY_VARIABLE, "TMPDIR")):
            raise InvalidArgument(
                f"Line {number} of {source} sets a variable that the service does not use.",
                hint=f"Keep only TMPDIR, {KEY_VARIABLE}, and those for S3 and proxies. Pass other settings as options.",
            )
        variables[found[1]] = value
    return variables


def _unquoted(text: str) -> str | None:
    try:
        words = shlex.split(text)
    except ValueError:
        return None
    return "".join(words) if len(words) <= 1 and text.isprintable() else None


def _is_for_s3(name: str) -> bool:
    return bool(_S3.fullmatch(name) or _NETWORK.fullmatch(name))


def own_s3_variables() -> dict[str, str]:
    """Return the variables with which this process would reach S3. Raises InvalidArgument."""
    variables = {name: value for name, value in os.environ.items() if _is_for_s3(name)}
    for name, value in variables.items():
        if not value.isprintable():
            raise InvalidArgument(f"{name} contains a line break or a control character.", hint="Remove it.")
    return variables


def stored_variables(name: str) -> dict[str, str]:
    """Raises InvalidArgument, OSError."""
    path = Path(variables_file(name))
    return parse_variables(path.read_text(errors="replace"), str(path)) if path.exists() else {}


def with_key_of(service: ServiceRecord, variables: Mapping[str, str]) -> dict[str, str]:
    others = {name: value for name, value in variables.items() if name != KEY_VARIABLE}
    return others | ({KEY_VARIABLE: service.key_file} if service.key_file else {})


def variables_text(service: ServiceRecord, variables: Mapping[str, str]) -> str:
    lines = [f"# To change this file, run: {service.command} --env-file FILE"]
    lines += [f"{name}={shlex.quote(value)}" for name, value in sorted(variables.items())]
    return "\n".join(lines) + "\n"
