"""Sign-in links for the dashboard."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.options import DAY_S
from coordinator.features.auth.tokens.client import TokensClient


@contextmanager
def sign_in_link(tokens: TokensClient, address: str) -> Iterator[str]:
    """Yield a link with a new operator token, which is revoked afterwards or expires in a day.

    The token is in the fragment, which browsers do not send, so it stays out of proxy logs.
    """
    name = f"dashboard-{secrets.token_hex(3)}"
    secret = tokens.create(name, role="operator", ttl_s=DAY_S)
    try:
        yield f"http://{address}/login#{secret}"
    finally:
        with suppress(CoordinatorError):
            tokens.revoke(name)
