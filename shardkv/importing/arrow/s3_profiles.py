"""The keys of a profile in ~/.aws, which imports and exports take besides the settings of backups. boto3 finds them."""

import os
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta

lazy import botocore.exceptions
lazy import botocore.session
lazy from obstore.auth.boto3 import Boto3CredentialProvider

from shardkv.backup.location.s3_config_files import profile_files
from shardkv.backup.location.s3_settings import KEYS, PROFILES, REGIONS, S3Settings, is_true, read_settings
from shardkv.base.extras import require_extras
from shardkv.errors import InvalidArgument

KEYS_TTL = timedelta(minutes=10)
"""botocore returns temporary keys only if they last at least this long."""
_HINT = "Check AWS_PROFILE and the files in ~/.aws, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."


def settings_with_profile(variables: Mapping[str, str]) -> S3Settings:
    """Return the settings of backups, with the keys of a profile if the variables have none. Raises InvalidArgument."""
    has_profile = any(map(variables.get, PROFILES)) or any(map(os.path.exists, profile_files(variables)))
    if not has_profile or variables.keys() & KEYS or is_true(variables, "AWS_SKIP_SIGNATURE"):
        return read_settings(variables)
    require_extras(["aws"])
    try:
        session = botocore.session.Session()
        for role in ("container-role", "iam-role"):  # obstore asks for these, as it does for backups
            session.get_component("credential_provider").remove(role)
        if session.get_credentials() is None:
            if any(map(variables.get, PROFILES)):
                raise InvalidArgument(f"The AWS profile {session.profile or 'default'} has no keys.", hint=_HINT)
            return read_settings(variables)
        provider = Boto3CredentialProvider(session, ttl=KEYS_TTL)
        keys, profile = provider(), session.get_scoped_config()
    except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError, OSError, ValueError) as error:
        reason = " ".join(str(error).split()).rstrip(".")
        raise InvalidArgument(f"Cannot use the AWS profile: {reason}.", hint=_HINT) from None
    own = dict(zip(KEYS, (keys["access_key_id"], keys["secret_access_key"]), strict=True))
    settings = read_settings({**variables, **own})
    if "region" in profile and not any(map(variables.get, REGIONS)):
        settings.config["region"] = profile["region"]
    return replace(settings, credential_provider=provider)
