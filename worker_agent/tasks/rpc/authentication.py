"""Follow what identifies HTTP callers: the cluster's bearer tokens, and the keys of the sign-in provider."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.client import AsyncClusterClient
from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.model import Clock

if TYPE_CHECKING:
    from worker_agent.tasks.rpc.issuer import Issuer


class Authentication:
    """One process's copies of those tables. Call `start_polling` and `close`."""

    def __init__(self, sign_in: SignInSettings, client: AsyncClusterClient, clock: Clock) -> None:
        self._issuer: Issuer | None = None
        if sign_in.issuer:
            from worker_agent.tasks.rpc.issuer import Issuer  # Most clusters have none, and need no JWT library.

            self._issuer = Issuer(sign_in, clock)
        self.tokens = TokenVerifier(
            client.internal.sync_tokens,
            clock,
            digests=client.master_connections.digests,
            identify_issued=self._issuer.identify if self._issuer else None,
        )

    def start_polling(self) -> None:
        """Fetch the tables now, and whenever they may have changed."""
        self.tokens.start_polling()
        if self._issuer:
            self._issuer.start_polling()

    async def close(self) -> None:
        """Stop fetching."""
        await self.tokens.close()
        if self._issuer:
            await self._issuer.close()
