"""Chooses the library that talks to S3, and words its errors as backups do.

Only Arrow finds the credentials in ~/.aws. But it lacks some settings of backups, such as the key for encryption. If
one of those is set, obstore takes over. If it cannot, a warning names the variables. An export
is refused instead if one of them asks for encryption.
"""

import os
import re
from contextlib import suppress
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from pyarrow import fs

from shardkv.backup.location.s3_settings import CLIENT_OPTIONS, HINT, KEYS, REGIONS, SET_KEYS, hint_for, read_settings
from shardkv.errors import InvalidArgument
from shardkv.platform.extras import install_command
lazy from shardkv.importing.arrow.obstore_system import ObstoreSystem

S3_ATTEMPTS = 8
S3_TIMEOUT_S = 60
"""For a transfer that makes no progress. Arrow's default of 3 s is too short for a busy server."""
ANY_BUCKET = "any--use1-az4--x-s3"
"""For checking the settings. S3 Express accepts only names of this form."""
OBSTORE_OPTIONS = """checksum_algorithm endpoint_url_sts imdsv1_fallback request_payer requester_pays s3_express
    server_side_encryption sse_bucket_key_enabled sse_customer_key_base64 sse_kms_key_id sts_endpoint unsigned_payload
    virtual_hosted_style_request""".split()  # noqa: SIM905
_CREDENTIALS = re.compile(rb"(?im)^\s*(aws_access_key_id|credential_process|role_arn|sso_|login_session)")
_PASSING = re.compile(r"NETWORK_CONNECTION|SLOW_DOWN|SERVICE_UNAVAILABLE|INTERNAL_FAILURE|THROTTLING|HTTP status 5")


def system_for(bucket: str) -> Any:
    """Return a file system of Arrow, or an `ObstoreSystem`. Raises InvalidArgument."""
    if _beyond_arrow() and not _way_to_obstore():
        return _obstore(bucket, _variables(), os.getpid())
    return _s3(_variables(), os.getpid())


def _variables() -> frozenset[tuple[str, str]]:
    return frozenset(item for item in os.environ.items() if item[0].startswith("AWS_"))


def setting_warnings() -> list[str]:
    """Return a warning if variables that backups honor have no effect here."""
    if (names := _beyond_arrow()) and (way := _way_to_obstore()):
        return [f"Warning: the requests to S3 ignore {', '.join(names)}. {way}"]
    return []


def require_encryption() -> None:
    """Raise InvalidArgument if an upload would ignore a variable that asks for encryption."""
    names = [name for name in _beyond_arrow() if name.startswith(("AWS_SSE_", "AWS_SERVER_SIDE_"))]
    if names and (way := _way_to_obstore()):
        raise InvalidArgument(f"The export would ignore {', '.join(names)}, so it was not started.", hint=way)


def _beyond_arrow() -> list[str]:
    options = {*OBSTORE_OPTIONS, *CLIENT_OPTIONS} - {"allow_http", "proxy_url"}
    if KEYS[0] not in os.environ:
        options.add("metadata_endpoint")
    return sorted(filter(os.environ.get, (f"AWS_{option.upper()}" for option in options)))


def _way_to_obstore() -> str:
    """Return what the user must do before obstore can take over; empty if nothing."""
    if not find_spec("obstore"):  # the extra `arrow` of 0.7.0 lacked it
        return f"To apply that, run `{install_command('s3')}`."
    if KEYS[0] not in os.environ:
        for path in ("~/.aws/credentials", os.environ.get("AWS_CONFIG_FILE", "~/.aws/config")):
            with suppress(OSError):
                if _CREDENTIALS.search(Path(os.path.expanduser(path)).read_bytes()):
                    return f"That does not work with the credentials in {path}. {SET_KEYS}"
    try:
        _obstore(ANY_BUCKET, _variables(), os.getpid())  # it sends no request
    except InvalidArgument as error:  # such as AWS_TIMEOUT=30, which is meant for another program
        return f"Backups would refuse these settings. {error.hint}"
    return ""


@lru_cache(maxsize=4)
def _obstore(bucket: str, environment: frozenset[tuple[str, str]], pid: int) -> Any:
    return ObstoreSystem(bucket)


@lru_cache(maxsize=4)
def _s3(environment: frozenset[tuple[str, str]], pid: int) -> fs.FileSystem:
    """`pid` keeps a forked process from using the connections of its parent."""
    variables = dict(environment)
    settings = read_settings(variables)
    options: dict[str, Any] = {}
    if settings.has_keys:
        options["access_key"] = variables["AWS_ACCESS_KEY_ID"]
        options["secret_key"] = variables["AWS_SECRET_ACCESS_KEY"]
        options["session_token"] = variables.get("AWS_SESSION_TOKEN") or variables.get("AWS_TOKEN")
    elif variables.get("AWS_SKIP_SIGNATURE", "").lower() in ("true", "1", "yes", "on", "y"):
        options["anonymous"] = True
    return fs.S3FileSystem(
        region=next(filter(None, map(variables.get, REGIONS)), "us-east-1"),
        endpoint_override=settings.config.get("endpoint"),
        proxy_options=variables.get("AWS_PROXY_URL"),
        tls_ca_file_path=variables.get("AWS_CA_BUNDLE") or None,
        request_timeout=S3_TIMEOUT_S,
        retry_strategy=fs.AwsStandardS3RetryStrategy(S3_ATTEMPTS),
        **options,
    )


def s3_error(error: OSError, attempt: str, answer: str = "") -> InvalidArgument:
    """`attempt`: such as "read s3://lake/a". `answer`: the code and message from S3, if the caller has them."""
    text = os.strerror(error.errno) if error.errno else " ".join(str(error).split()).rstrip(".")
    reason = answer or text[max(0, text.find("AWS Error")) :].replace("Unable to parse ExceptionName: ", "")
    other = "Check the network, the server and AWS_ENDPOINT_URL." if _PASSING.search(text) else HINT
    return InvalidArgument(f"Cannot {attempt}: {reason.rstrip('.:')}.", hint=hint_for(reason, other))
