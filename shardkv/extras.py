"""The command that installs an optional part of shardkv, for error messages.

shardkv is not on PyPI, where its name could lead to another package. So the command names the folder, wheel or git
commit of this installation, which installers record in `direct_url.json` (PEP 610).
"""

from __future__ import annotations

import json
import os
import shlex
from urllib.parse import unquote, urlsplit


def install_command(extra: str) -> str:
    """Return the pip command that adds an extra, with a placeholder for the path if the source is unknown or gone."""
    from importlib.metadata import PackageNotFoundError, distribution  # slow to import, and needed only for errors

    try:
        arguments = _arguments(distribution("shardkv").read_text("direct_url.json") or "", extra)
    except (PackageNotFoundError, OSError, ValueError, KeyError, TypeError):
        arguments = None
    return shlex.join(["pip", "install", *(arguments or [f"/path/to/shardkv[{extra}]"])])


def _arguments(record: str, extra: str) -> list[str] | None:
    origin = json.loads(record)
    url = origin["url"]
    if vcs := origin.get("vcs_info"):
        url = url.replace("file:///", "file://localhost/", 1)  # pip 23 rejects a git URL without a host
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if "subdirectory" in origin:
        url += f"#subdirectory={origin['subdirectory']}"
    elif url.startswith("file:"):
        path = unquote(urlsplit(url).path)
        editable = ["--editable"] if origin.get("dir_info", {}).get("editable") else []
        return [*editable, f"{path}[{extra}]"] if os.path.exists(path) else None
    return [f"shardkv[{extra}] @ {url}"]
