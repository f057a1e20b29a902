"""The [blobs] section of cluster.toml."""

from dataclasses import dataclass, field
from typing import Annotated

from coordinator.common.model.options import DAY_S, Range, matches

_OPTION = r"(endpoint=https?://[\w.:\[\]-]+|region=[\w-]+)"
S3_URL_PATTERN = rf"s3://([\w.~%+=-]+:[\w.~%+=-]+@)?[a-z0-9][a-z0-9.-]+(/[\w.-]+)*/?(\?{_OPTION}(&{_OPTION})?)?"
BUCKET_URL = matches(
    f"embedded|{S3_URL_PATTERN}",
    'is not a blob store; use "embedded" or s3://KEY:SECRET@BUCKET/PREFIX?endpoint=URL&region=NAME with a '
    "percent-encoded secret",
)


@dataclass(frozen=True, slots=True)
class BlobSettings:
    """Large values and `ctx.blobs`. Only workers that hold shards use these settings."""

    url: Annotated[str, BUCKET_URL] = field(default="embedded", repr=False)
    """Where new chunks go: "embedded" (the user's shard), or s3://KEY:SECRET@BUCKET/PREFIX?endpoint=URL&region=NAME,
    in which only the bucket is required. All workers must agree. Embedded chunks stay readable after a change."""
    user_bytes_max: Annotated[int, Range(1 << 20, 1 << 50)] = 2_147_483_648
    """Limit on the compressed size of one user's blobs and large values. Deleted ones count until their space is
    reclaimed."""
    grace_s: Annotated[float, Range(1, 30 * DAY_S)] = 300.0
    """How long an upload may pause, and how long a download may continue after its blob was deleted or replaced."""
    bytes_per_s: Annotated[int, Range(1 << 20, 1 << 40)] = 33_554_432
    """Rate at which one worker stores chunks. The same limit applies to serving them, and users share it fairly. While
    the worker has other writes, it stores chunks at a quarter of this rate, so that those writes are not delayed."""
