"""Single-use sign-in links for the dashboard.

A link's code is a token whose role allows nothing. The dashboard exchanges it for an operator's token.
"""

from __future__ import annotations

import secrets

from coordinator.common.model.errors import Refused, Unauthenticated
from coordinator.features.auth.tokens.client import AsyncTokensClient, TokensClient
from coordinator.features.auth.tokens.model import SIGN_IN_ROLE, Token

CODE_TTL_S = 900


def sign_in_link(tokens: TokensClient, address: str) -> str:
    """Return a link that signs one browser in as an operator, within `CODE_TTL_S`.

    The code is in the fragment, which browsers do not send, so it stays out of proxy logs.
    """
    code = tokens.create(f"sign-in-{secrets.token_hex(4)}", role=SIGN_IN_ROLE, ttl_s=CODE_TTL_S)
    return f"http://{address}/login#{code}"


async def redeem(tokens: AsyncTokensClient, code: Token, ttl_s: float) -> str:
    """Use up a code, and return the secret of a new operator token. Raises Unauthenticated if it has been used."""
    try:
        await tokens.revoke(code.name)  # Of several concurrent calls, exactly one succeeds.
    except Refused:
        raise Unauthenticated("the sign-in link has been used") from None
    return await tokens.create(f"dashboard-{secrets.token_hex(4)}", role="operator", ttl_s=ttl_s)
