"""The password in a shardkv URL, which Celery must not print. Its own parser rejects URLs with several routers."""

from urllib.parse import unquote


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
