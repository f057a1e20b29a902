"""Serve a page's scripts and styles from memory, so that no request names a file on the disk."""

from __future__ import annotations

import asyncio
import gzip
import hashlib
from pathlib import Path
from typing import NamedTuple

from aiohttp import web

_SHARED = Path(__file__).with_name("static")
# The types that Windows has in its registry can be wrong, and a browser then refuses the module.
_MEDIA_TYPES = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".mjs": "text/javascript",
    ".svg": "image/svg+xml",
}


class _Asset(NamedTuple):
    media_type: str
    content: bytes
    compressed: bytes
    etag: str


class Assets:
    """The files of a directory, and those of this package under shared/. The first request reads them all."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._by_name: dict[str, _Asset] = {}
        self._reading = asyncio.Lock()

    async def respond(self, request: web.Request, name: str = "") -> web.Response:
        """Send a file, by default the route's `name`. Raises HTTPNotFound."""
        async with self._reading:
            if not self._by_name:
                self._by_name = await asyncio.to_thread(self._read_all)
        asset = self._by_name.get(name or request.match_info["name"])
        if asset is None:
            raise web.HTTPNotFound
        # A browser keeps the file, but asks each time, so it never runs an old script after an upgrade.
        headers = {"Cache-Control": "private, no-cache", "ETag": asset.etag, "X-Content-Type-Options": "nosniff"}
        if request.headers.get("If-None-Match") == asset.etag:
            return web.Response(status=304, headers=headers)
        body = asset.content
        if "gzip" in request.headers.get("Accept-Encoding", ""):
            body = asset.compressed
            headers["Content-Encoding"] = "gzip"
        return web.Response(body=body, headers=headers, content_type=asset.media_type, charset="utf-8")

    def _read_all(self) -> dict[str, _Asset]:
        return _read(self._directory, "") | _read(_SHARED, "shared/")


def _read(directory: Path, prefix: str) -> dict[str, _Asset]:
    assets = {}
    for path in directory.rglob("*"):
        if path.suffix in _MEDIA_TYPES:
            content = path.read_bytes()
            assets[prefix + path.relative_to(directory).as_posix()] = _Asset(
                media_type=_MEDIA_TYPES[path.suffix],
                content=content,
                compressed=gzip.compress(content),
                etag=f'W/"{hashlib.sha256(content).hexdigest()[:32]}"',
            )
    return assets
