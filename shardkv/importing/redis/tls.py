"""The TLS settings that the options of a Redis URL ask for."""

import os
import re
import ssl

from shardkv.errors import InvalidArgument

_VERIFY_MODES = {"none": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "required": ssl.CERT_REQUIRED}
_FALSE = ("0", "f", "false", "n", "no")


def tls_context(options: dict[str, str]) -> ssl.SSLContext:
    """Return a context with the same checks as that of redis-py. Raises InvalidArgument."""
    if any(
        options.get(name, "no").lower() not in _FALSE for name in ("ssl_validate_ocsp", "ssl_validate_ocsp_stapled")
    ):
        raise InvalidArgument("The URL asks for OCSP, which shardkv cannot check.", hint="Omit ssl_validate_ocsp.")
    mode = _VERIFY_MODES.get(options.get("ssl_cert_reqs", "required").lower().removeprefix("cert_"))
    if mode is None:
        raise InvalidArgument("ssl_cert_reqs in the URL is not valid.", hint="Write none, optional or required.")
    context = ssl.create_default_context()
    context.check_hostname = mode != ssl.CERT_NONE and options.get("ssl_check_hostname", "yes").lower() not in _FALSE
    context.verify_mode = mode
    try:
        context.verify_flags |= _flags(options.get("ssl_include_verify_flags", ""))
        context.verify_flags &= ~_flags(options.get("ssl_exclude_verify_flags", ""))
        if "ssl_min_version" in options:
            context.minimum_version = ssl.TLSVersion(int(options["ssl_min_version"]))
        if "ssl_ciphers" in options:
            context.set_ciphers(options["ssl_ciphers"])
    except KeyError, ValueError, OverflowError, ssl.SSLError:
        hint = "Check ssl_min_version, ssl_ciphers and the verify flags."
        raise InvalidArgument("An option for TLS in the URL has an invalid value.", hint=hint) from None
    try:
        _load_files(context, options)
    except (OSError, ValueError, TypeError) as error:
        raise InvalidArgument(f"Cannot load the TLS files that the URL names: {error}.") from None
    return context


def _flags(text: str) -> ssl.VerifyFlags:
    flags = ssl.VerifyFlags(0)
    for name in re.findall(r"[^\[\], ]+", text):
        flags |= ssl.VerifyFlags[name]
    return flags


def _load_files(context: ssl.SSLContext, options: dict[str, str]) -> None:
    def path_of(name: str) -> str | None:
        path = options.get(name)
        return path if path is None or os.path.exists(path) else path.replace(" ", "+")  # the + was not escaped

    if options.keys() & {"ssl_ca_certs", "ssl_ca_path", "ssl_ca_data"}:
        context.load_verify_locations(path_of("ssl_ca_certs"), path_of("ssl_ca_path"), options.get("ssl_ca_data"))
    if certificate := path_of("ssl_certfile"):
        context.load_cert_chain(certificate, path_of("ssl_keyfile"), options.get("ssl_password"))
