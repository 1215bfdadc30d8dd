"""The optional parts of shardkv: which are missing, and the command that installs them.

shardkv is not on PyPI, where its name could lead to another package. So the command names the folder, wheel or git
commit of this installation, which installers record in `direct_url.json` (PEP 610).
"""

import json
import os
import shlex
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from urllib.parse import unquote, urlsplit
lazy from importlib.metadata import PackageNotFoundError, distribution
lazy from shutil import which

from shardkv.errors import InvalidArgument, LaunchError

EXTRAS = {
    "web": ("prometheus_client", "starlette", "uvicorn"),
    "tls": ("cryptography",),
    "encryption": ("cryptography",),
    "etcd": ("aiohttp",),
    "aws": ("obstore", "boto3"),
    "redis": ("redis",),
    "s3": ("obstore",),
    "tracing": ("opentelemetry",),
    "celery": ("celery",),
    "channels": ("channels",),
    "django": ("django",),
    "arrow": ("pyarrow",),
    "dask": ("pyarrow", "pandas", "dask"),
}
"""The modules of each extra."""


def require_extras(needed: Iterable[str]) -> None:
    """Raise one error that names all missing extras, with one command. Imports none of their modules."""
    missing = {extra: lacks for extra in needed if (lacks := [each for each in EXTRAS[extra] if not find_spec(each)])}
    if missing:
        names = "; ".join(f"{', '.join(modules)} (the extra `{extra}`)" for extra, modules in missing.items())
        error = LaunchError if next(iter(missing)) == "tls" else InvalidArgument  # their exit codes are public
        raise error(
            f"This needs packages that are not installed: {names}.", hint=f"Run `{install_command(','.join(missing))}`."
        )


def install_command(extra: str) -> str:
    """Return the command that adds an extra, with a placeholder for the path if the source is unknown or gone."""
    try:
        arguments = _arguments(distribution("shardkv").read_text("direct_url.json") or "", extra)
    except PackageNotFoundError, OSError, ValueError, KeyError, TypeError:
        arguments = None
    return shlex.join([*_installer(), *(arguments or [f"/path/to/shardkv[{extra}]"])])


def _installer() -> list[str]:
    """Return the command that installs into this environment. The pip on the PATH may belong to another one."""
    own = os.path.join(os.path.dirname(sys.executable), "pip")
    if os.path.isfile(own):
        return ["pip" if which("pip") == own else own, "install"]
    if find_spec("pip"):  # pipx shares one pip between its environments
        return [sys.executable, "-m", "pip", "install"]
    if which("uv"):
        return ["uv", "pip", "install", "--python", sys.executable]
    return ["pip", "--python", sys.executable, "install"]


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
