"""Reads which server the profile in ~/.aws names, as the AWS command line does. It needs no boto3, and takes no keys.

Invariant: no message shows a line of these files, which may hold a secret.
"""

import configparser
import os
import shlex
from collections.abc import Mapping
from typing import NamedTuple

from shardkv.errors import InvalidArgument


class AwsProfile(NamedTuple):
    name: str
    settings: dict[str, str] | None
    """None: no file has this profile. Its `endpoint_url` is the one for S3."""


def profile_files(variables: Mapping[str, str]) -> tuple[str, str]:
    """Return the paths of the configuration and of the credentials."""
    config = variables.get("AWS_CONFIG_FILE") or "~/.aws/config"
    credentials = variables.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    return os.path.expanduser(config), os.path.expanduser(credentials)


def read_profile(variables: Mapping[str, str]) -> AwsProfile:
    """Return the profile that the variables select. Raises InvalidArgument."""
    name = variables.get("AWS_DEFAULT_PROFILE") or variables.get("AWS_PROFILE") or "default"
    config_path, credentials_path = profile_files(variables)
    config = _sections(config_path)
    if "default" in config:
        config.setdefault("profile default", config["default"])
    found = [config.get(f"profile {name}"), _sections(credentials_path).get(name)]
    if found == [None, None]:
        return AwsProfile(name, None)
    settings = {key: value for section in found if section for key, value in section.items() if value}
    if services := settings.get("services"):
        if f"services {services}" not in config:
            raise InvalidArgument(
                f"The AWS profile {name} needs the section [services {services}], which {config_path} lacks.",
                hint="Add it, or remove `services` from the profile.",
            )
        for line in config[f"services {services}"].get("s3", "").splitlines():
            key, _, value = line.partition("=")
            if key.strip() == "endpoint_url":
                settings["endpoint_url"] = value.strip()
    return AwsProfile(name, settings)


def _sections(path: str) -> dict[str, dict[str, str]]:
    """A file that is missing or closed to this account has none."""
    parser = configparser.RawConfigParser()
    try:
        parser.read(path, encoding="utf-8-sig")
        return {" ".join(shlex.split(name)): dict(parser[name]) for name in parser.sections()}
    except configparser.Error, ValueError:
        hint = "Correct the file. `aws configure list` checks it."
        raise InvalidArgument(f"Cannot parse {path}, which may name the server of S3.", hint=hint) from None
