"""The password in a shardkv URL, which Celery must not print. Its own parser rejects URLs with several routers."""

from functools import cache
from typing import Any
from urllib.parse import unquote

from kombu.utils import url as kombu_urls

from shardkv.contrib.celery import _SCHEMES


def split_password(url: str) -> tuple[str, str | None]:
    """Return `url` without its password, and the password."""
    scheme, _, rest = url.partition("://")
    login, _, place = rest.rpartition("@")
    user, _, password = login.partition(":")
    if not password:
        return url, None
    return f"{scheme}://{user}@{place}", unquote(password, errors="surrogateescape")


def with_password(url: str, password: str) -> str:
    """Return a URL that has a user but no password, with this text as its password."""
    login, _, place = url.rpartition("@")
    return f"{login}:{password}@{place}"


def masked(url: str, mask: str = "**") -> str:
    """Return `url` with `mask` in place of its password, if it has one."""
    plain, password = split_password(url)
    return url if password is None else with_password(plain, mask)


@cache
def let_kombu_mask_urls() -> None:
    """Before 5.7, `celery report` and `inspect conf` have kombu parse the backend, which fails for several routers."""
    sanitize_other_url = kombu_urls.sanitize_url

    def sanitize_url(url: Any, *args: Any, **kwargs: Any) -> Any:
        is_ours = isinstance(url, str) and url.partition("://")[0] in _SCHEMES
        return (masked if is_ours else sanitize_other_url)(url, *args, **kwargs)

    kombu_urls.sanitize_url = sanitize_url
