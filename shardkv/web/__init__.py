"""`shardkv web`: a read-only status page and Prometheus metrics for a whole cluster. See docs/monitoring.md."""

from importlib.util import find_spec

from shardkv.errors import InvalidArgument
from shardkv.extras import install_command

LIBRARIES = ("prometheus_client", "starlette", "uvicorn")


def check_installed() -> None:
    """Raise InvalidArgument if the libraries of the extra `web` are missing. Imports none of them."""
    missing = [name for name in LIBRARIES if find_spec(name) is None]
    if missing:
        raise InvalidArgument(
            f"The status page needs packages that are not installed: {', '.join(missing)}.",
            hint=f"Run `{install_command('web')}`.",
        )
