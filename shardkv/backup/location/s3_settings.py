"""Checks the AWS_ variables, and turns them into arguments of obstore, which reads most of them by itself.

The profile in ~/.aws supplies the endpoint and the CA that no variable sets.
A variable that obstore would ignore, or panic at, is passed on or refused by name. No message shows a secret.
"""

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from shardkv.backup.location.s3_address import S3Address
from shardkv.backup.location.s3_config_files import read_profile
from shardkv.errors import InvalidArgument

ENDPOINTS = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
"""The first one that is set counts."""
KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
METADATA = ("AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT")
REGIONS = ("AWS_REGION", "AWS_DEFAULT_REGION")
PROFILES = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_SHARED_CREDENTIALS_FILE")
ROLES = (
    ("AWS_ROLE_ARN", "AWS_WEB_IDENTITY_TOKEN_FILE"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
)
CLIENT_OPTIONS = """allow_http allow_invalid_certificates connect_timeout default_content_type http1_only http2_only
    disable_system_certificates http2_keep_alive_interval http2_keep_alive_timeout http2_keep_alive_while_idle
    http2_max_frame_size pool_idle_timeout pool_max_idle_per_host proxy_ca_certificate proxy_excludes proxy_url
    randomize_addresses read_timeout timeout user_agent""".split()  # noqa: SIM905
"""obstore drops the variables of these as soon as one option is passed."""
TOKENS = ("AWS_SESSION_TOKEN", "AWS_TOKEN")
STORE_OPTIONS = """checksum_algorithm request_payer server_side_encryption sse_bucket_key_enabled
    sse_customer_key_base64 sse_kms_key_id unsigned_payload virtual_hosted_style_request""".split()  # noqa: SIM905
"""The further options of obstore that a single location can have."""
VIRTUAL_HOSTS = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST"
TRUE = ("true", "1", "yes", "on", "y")
SET_KEYS = "Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
HINT = "Check the bucket, and AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
HINTS = {
    "InvalidObjectState": "Restore the object from its archive tier, and remove the lifecycle rule that archives it.",
    "Object Lock": "For a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256.",
    "NoSuchBucket": "Create the bucket, or check its name and AWS_ENDPOINT_URL.",
    "RequestTimeTooSkewed": "Set the clock of this machine.",
    "ExpiredToken": "Renew AWS_SESSION_TOKEN.",
    "redirect": "Set AWS_REGION to the region of the bucket.",
}


@dataclass(frozen=True)
class S3Settings:
    config: dict[str, Any]
    client_options: dict[str, Any]
    has_keys: bool
    credential_provider: Callable[[], Any] | None = field(default=None, repr=False)
    """Returns keys that replace those of the general variables, as a credential of obstore."""
    own_variables: tuple[str, ...] = ()
    """The full names of the variables that apply only to this location."""


def settings_of(address: S3Address, variables: Mapping[str, str]) -> S3Settings:
    """Return the settings of a location, whose own variables replace the general ones. Raises InvalidArgument."""
    settings = _settings_of(address, variables)
    endpoint = urlsplit(settings.config.get("endpoint", ""))
    host, is_in_path = endpoint.hostname, endpoint.path.rstrip("/").endswith(f"/{address.bucket}")
    is_virtual = is_true({**variables, **address.own_variables(variables)}, VIRTUAL_HOSTS)
    if host and is_virtual and not (is_in_path or f"{host}.".startswith(f"{address.bucket.lower()}.")):
        raise InvalidArgument(
            f"With {VIRTUAL_HOSTS}, the endpoint selects the bucket, but {host} does not name {address.bucket}.",
            hint=f"Use the host {address.bucket}.{host} in AWS_ENDPOINT_URL, or unset {VIRTUAL_HOSTS}.",
        )
    return settings


def _settings_of(address: S3Address, variables: Mapping[str, str]) -> S3Settings:
    own, start = address.own_variables(variables), address.variable_prefix
    if not own:
        return read_settings(variables)
    groups = ENDPOINTS, REGIONS, (*KEYS, *TOKENS)
    replaced = {name for group in groups if own.keys() & group for name in group}
    options = {f"AWS_{option.upper()}" for option in (*CLIENT_OPTIONS, *STORE_OPTIONS)}
    for name in sorted(own.keys() - replaced - options - {"AWS_CA_BUNDLE"}):
        hint = f"Check its spelling, or set {name} for all locations."
        raise InvalidArgument(f"{start}{name} is not a setting that a single location can have.", hint=hint)
    has_own_keys = KEYS[0] in replaced
    try:
        general = {name: value for name, value in variables.items() if name not in replaced}
        settings = read_settings(general | dict.fromkeys(KEYS if has_own_keys else (), "") | own)
    except InvalidArgument as error:
        names = re.compile(rf"\b(?=({'|'.join(sorted({*own, *replaced}))})\b)")
        raise InvalidArgument(names.sub(start, error.message), hint=names.sub(start, error.hint)) from None
    # obstore reads the general variables by itself, so each of them must be overridden.
    config = settings.config | {key: own[name] for key in STORE_OPTIONS if (name := f"AWS_{key.upper()}") in own}
    if ENDPOINTS[0] in replaced and ENDPOINTS[0] in variables:
        config[ENDPOINTS[0].lower()] = config["endpoint"]
    if region := next(filter(None, map(own.get, REGIONS)), ""):
        config["region"] = region
    if has_own_keys:
        config["skip_signature"] = False
        token = next(filter(None, map(own.get, TOKENS)), None)
        keys = {"access_key_id": own[KEYS[0]], "secret_access_key": own[KEYS[1]], "token": token, "expires_at": None}
        settings = replace(settings, credential_provider=lambda: keys)  # `config` would add the general session token
    return replace(settings, config=config, own_variables=tuple(start + name for name in sorted(own)))


def read_settings(variables: Mapping[str, str]) -> S3Settings:
    """Raises InvalidArgument."""
    for name in (*KEYS, *TOKENS):
        if not re.fullmatch(r"[ -~]*", variables.get(name, "")):
            raise InvalidArgument(
                f"{name} contains a line break or another character that no key has.",
                hint="Remove it. For a Kubernetes Secret, encode the key with `echo -n`.",
            )
    for name in REGIONS:
        _check_region(name, variables.get(name, ""))
    has_keys = any(name in variables for name in KEYS)
    _check_credentials(variables, has_keys=has_keys)
    server, ca_bundle = _server(variables)
    options: dict[str, Any] = {
        key: variables[name] for key in CLIENT_OPTIONS if (name := f"AWS_{key.upper()}") in variables
    }
    if server["endpoint"].lower().startswith("http://"):
        options["allow_http"] = True
    if ca_bundle:
        options["root_certificate"] = ca_bundle
    config = server | {"metadata_endpoint": "" if has_keys else _url(variables, METADATA).rstrip("/")}
    return S3Settings({key: value for key, value in config.items() if value}, options, has_keys)


def _server(variables: Mapping[str, str]) -> tuple[dict[str, str], bytes]:
    """Return the endpoint, with the region if both are the profile's, and the certificates of a private CA."""
    profile = read_profile(variables)
    settings = profile.settings or {}

    def setting(variable: str) -> tuple[str, str]:
        """Return the name that messages show, and the value."""
        if variables.get(variable):
            return variable, variables[variable]
        key = variable.removeprefix("AWS_").lower()
        return f"{key} in the AWS profile {profile.name}", settings.get(key, "")

    def is_on(variable: str) -> bool:
        return setting(variable)[1].lower() in TRUE

    server = {"endpoint": _url(variables, ENDPOINTS)}
    if not server["endpoint"] and not is_on("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"):
        if profile.settings is None and profile.name != "default":
            hint = "Correct AWS_PROFILE, unset it, or set AWS_ENDPOINT_URL."
            raise InvalidArgument(f"The AWS profile {profile.name} could not be found.", hint=hint)
        name, url = setting("AWS_ENDPOINT_URL")
        if url:
            has_region = any(map(variables.get, REGIONS))
            server = {
                "endpoint": _url({name: url}, (name,)),
                "region": "" if has_region else settings.get("region", ""),
            }
            _check_region(f"region in the AWS profile {profile.name}", server["region"])
    for variable in ("AWS_USE_FIPS_ENDPOINT", "AWS_USE_DUALSTACK_ENDPOINT"):
        if is_on(variable) and not server["endpoint"]:
            name, _ = setting(variable)
            raise InvalidArgument(f"{name} is not supported.", hint="Set AWS_ENDPOINT_URL to that endpoint.")
    name, path = setting("AWS_CA_BUNDLE")
    return server, _certificates(name, path) if path else b""


def _check_region(name: str, region: str) -> None:
    if not re.fullmatch(r"[\w.-]*", region, re.ASCII):
        raise InvalidArgument(f"{name} is {region!r}, which is not a region.", hint="Use one like eu-west-1.")


def hint_for(error: str, default: str) -> str:
    """Return the advice for the text of an error."""
    return next((hint for sign, hint in HINTS.items() if sign in error), default)


def is_true(variables: Mapping[str, str], name: str) -> bool:
    return variables.get(name, "").lower() in TRUE


def _url(variables: Mapping[str, str], names: tuple[str, ...]) -> str:
    for name in [name for name in names if name in variables][:1]:
        text = variables[name]
        try:
            is_valid = re.fullmatch(r"(?i)https?://[\w.:@%~/\[\]-]+", text, re.ASCII) and urlsplit(text).port != 0
            if is_valid and urlsplit(text).hostname:
                return text
        except ValueError:
            pass
        shown = re.sub(r"[^/]*@", "...@", text)
        raise InvalidArgument(
            f"{name} is {shown!r}, which is not a URL.", hint="Use one like https://s3.example.com:9000, or unset it."
        )
    return ""


def _check_credentials(variables: Mapping[str, str], *, has_keys: bool) -> None:
    """Refuse what would silently end in the credentials of the machine's role."""
    if has_keys:
        for name in [name for name in KEYS if not variables.get(name)]:
            raise InvalidArgument(f"{name} is empty or not set.", hint=SET_KEYS)
        return
    if is_true(variables, "AWS_SKIP_SIGNATURE"):
        return
    for name in filter(variables.get, PROFILES):
        raise InvalidArgument(
            f"{name} is set, but backups take no keys from a profile.",
            hint=f'{SET_KEYS} `eval "$(aws configure export-credentials --format env)"` does that for a profile.',
        )
    if any(all(map(variables.get, names)) for names in ROLES):
        return
    for names in ROLES:
        for name in filter(variables.get, names):
            raise InvalidArgument(f"{name} is set, but works only with {min({*names} - {name})}.", hint="Set both.")
    if is_true(variables, "AWS_EC2_METADATA_DISABLED"):
        raise InvalidArgument("There are no keys for S3, and AWS_EC2_METADATA_DISABLED is set.", hint=SET_KEYS)


def _certificates(name: str, path: str) -> bytes:
    try:
        data = Path(os.path.expanduser(path)).read_bytes()
    except OSError as error:
        raise InvalidArgument(f"Cannot read {name}, {path}: {error.strerror}.") from None
    if b"-----BEGIN CERTIFICATE-----" not in data:
        raise InvalidArgument(f"{name}, {path}, has no certificate in PEM format.")
    return data
