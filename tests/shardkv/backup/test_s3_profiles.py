"""Backups, imports and exports reach the server that the AWS profile names, or refuse the profile."""

import os
import ssl

import pytest

from shardkv.backup.location.repository import open_objects
from shardkv.backup.location.s3_settings import KEYS, read_settings
from shardkv.errors import InvalidArgument
from shardkv.importing.arrow.folders import Folder
from shardkv.transport.security.certificates import create_authority, issue
from tests.worlds.s3_mock import LOCATION, mock_s3

GENERAL, FOR_S3, IN_VARIABLE = (f"http://127.0.0.1:{port}" for port in (1, 2, 3))
SERVICES = "services = storage\n[services storage]\nsqs =\n  endpoint_url = other\ns3 =\n  endpoint_url = {}\n"


@pytest.fixture
def settings(tmp_path):
    """Returns the settings for a configuration file and some variables, with keys in the variables."""

    def read(text, **variables):
        (tmp_path / "config").write_text(text)
        files = {"AWS_CONFIG_FILE": f"{tmp_path}/config", "AWS_SHARED_CREDENTIALS_FILE": f"{tmp_path}/credentials"}
        return read_settings(dict.fromkeys(KEYS, "dummy") | files | variables).config

    return read


def test_the_order_of_the_endpoints(settings):
    general = f"[default]\nregion = garage\nendpoint_url = {GENERAL}\n"
    both = general + SERVICES.format(FOR_S3)
    assert settings(general) == {"endpoint": GENERAL, "region": "garage"}
    assert settings(both, AWS_REGION="here") == {"endpoint": FOR_S3}
    assert settings(both, AWS_ENDPOINT_URL=IN_VARIABLE) == {"endpoint": IN_VARIABLE}
    assert settings(both, AWS_IGNORE_CONFIGURED_ENDPOINT_URLS="true") == {}
    assert settings(f'{general}[profile "my lake"]\n', AWS_PROFILE="my lake") == {}
    assert settings(f"[profile lake]\n{SERVICES.format(FOR_S3)}", AWS_PROFILE="lake") == {"endpoint": FOR_S3}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[profile a]\nendpoint_url = minio:9000\n", "endpoint_url in the AWS profile a .* not a URL"),
        ("[profile a]\nca_bundle = missing.pem\n", "Cannot read ca_bundle in the AWS profile a"),
        ("[profile a]\nuse_fips_endpoint = true\n", "use_fips_endpoint in the AWS profile a is not supported"),
        ("[profile a]\nservices = storage\n", r"\[services storage\]"),
        ("[profile b]\n", "profile a could not be found"),
        ("[profile a]\nhush\n", "Cannot parse"),
    ],
    ids=range(6),
)
def test_a_profile_that_cannot_be_honored_is_refused(settings, text, cause):
    with pytest.raises(InvalidArgument, match=cause) as refusal:
        settings(text, AWS_PROFILE="a")
    assert "hush" not in str(refusal.value)


@pytest.mark.parametrize("user", ["backup", "export", "export with the keys of the profile"])
def test_requests_use_the_endpoint_and_the_ca_of_the_profile(tmp_path, user):
    authority = create_authority()
    server = issue(authority, ["127.0.0.1"])
    (tmp_path / "ca.pem").write_text(authority.certificate)
    (tmp_path / "server.pem").write_text(server.certificate + server.key)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "server.pem")
    with mock_s3(tls) as s3:
        keys = "".join(f"{name.lower()} = {os.environ.pop(name)}\n" for name in KEYS if "keys" in user)
        profile = f"[default]\n{keys}ca_bundle = {tmp_path}/ca.pem\nendpoint_url = {GENERAL}\n"
        (tmp_path / "config").write_text(profile + SERVICES.format(os.environ.pop("AWS_ENDPOINT_URL")))
        os.environ.update(AWS_CONFIG_FILE=f"{tmp_path}/config", AWS_EC2_METADATA_DISABLED="true")
        assert (
            read_settings(os.environ | dict.fromkeys(KEYS, "dummy")).config["endpoint"].startswith("https://127.0.0.1")
        )
        if user == "backup":
            open_objects(LOCATION).write("file", [b"x"])
        else:
            with Folder(LOCATION).writing("file") as file:
                file.write(b"x")
        assert len(s3.objects) == 1
