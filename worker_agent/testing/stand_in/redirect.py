"""Send the model calls of this process to a stand-in model."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from urllib.parse import urlsplit

from coordinator.apps.common.providers import PROVIDERS
from coordinator.apps.dev.stand_in import replace_providers
from worker_agent.testing.stand_in.model import StandInModel

_HTTP_LIBRARIES = ("httpx", "httpx2")


@contextmanager
def redirected_to(model: StandInModel) -> Iterator[None]:
    """Run a model, and point the clients of this process at it until the block ends.

    New clients read the environment. One that the app created when it was imported already has its provider's address,
    and would spend real money, so its requests are readdressed in the HTTP library.
    """
    from unittest.mock import patch  # It is slow to import.

    urls = [os.environ.get(provider.url_variable) or provider.default_url for provider in PROVIDERS]
    hosts = {urlsplit(url).netloc for url in urls if url}
    with model, patch.dict(os.environ), ExitStack() as patches:
        replace_providers(model.url, model.environment)
        # A library that has not been imported has no clients yet.
        for library in filter(None, map(sys.modules.get, _HTTP_LIBRARIES)):
            for client in (library.Client, library.AsyncClient):
                patches.enter_context(patch.object(client, "send", _readdressing(client.send, hosts, model.url)))
        yield


def _readdressing(send: Callable[..., Any], hosts: set[str], url: str) -> Callable[..., Any]:
    target = urlsplit(url)

    def readdress_and_send(client: Any, request: Any, **options: Any) -> Any:
        if request.url.netloc.decode() in hosts:
            request.url = request.url.copy_with(scheme=target.scheme, host=target.hostname, port=target.port)
        return send(client, request, **options)

    return readdress_and_send
