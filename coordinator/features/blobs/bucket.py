"""Connect to the S3-compatible bucket that a URL names."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl, unquote, urlsplit

from coordinator.common.model.extras import requires_extra

if TYPE_CHECKING:
    from obstore.store import S3Store


def secrets_of(url: str) -> list[str]:
    """Return the access key id and the secret access key in an S3 URL, if it has them."""
    parts = urlsplit(url)
    return [unquote(each) for each in (parts.username, parts.password) if each]


def open_bucket(url: str, option: str, timeout_s: float, retries_max: int = 0) -> S3Store:
    """Return an S3 client for the bucket at `url`, without connecting yet.

    Raises ConfigError if the extra `s3` is not installed. Its message names `option`, the setting that gave the URL.
    """
    with requires_extra("s3", option):
        from obstore.store import S3Store

    parts = urlsplit(url)
    options = dict(parse_qsl(parts.query))
    options.update(zip(("access_key_id", "secret_access_key"), secrets_of(url), strict=False))
    return S3Store(
        parts.hostname,
        prefix=parts.path.strip("/") or None,
        config=options,  # type: ignore[arg-type]  # The pattern of the option allows only known keys.
        disable_bulk_delete=True,  # Objects are deleted one at a time, and some stores lack the bulk call.
        client_options={"allow_http": True, "timeout": timedelta(seconds=timeout_s)},
        retry_config={"max_retries": retries_max},
    )


def describe_failure(error: Exception, url: str) -> str:
    """Describe an error without secrets. A server's answer can quote the key and the signed request."""
    detail = str(error).partition("\n")[0].partition("<")[0]
    for secret in secrets_of(url):
        detail = detail.replace(secret, "***")
    return f"{type(error).__name__}: {detail}"
