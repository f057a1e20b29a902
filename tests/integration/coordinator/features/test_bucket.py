"""The requests that the S3 client sends."""

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from coordinator.features.blobs.bucket import open_bucket


async def test_an_object_is_deleted_without_the_bulk_call():
    """Some S3-compatible stores do not implement `POST /?delete`."""
    requests = []

    async def answer(request):
        requests.append(f"{request.method} {request.path_qs}")
        return web.Response(status=204 if request.method == "DELETE" else 501)

    async with RawTestServer(answer) as server:
        url = f"s3://key:secret@bucket/prefix?endpoint=http://127.0.0.1:{server.port}&region=us-east-1"
        await open_bucket(url, "blobs.url", timeout_s=30).delete_async("name")
    assert requests == ["DELETE /bucket/prefix/name"]
