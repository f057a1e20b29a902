"""The real token table and verifier, without masters."""

from typing import Any

from coordinator.api.v1.token_pb2 import SyncTokensResponse
from coordinator.api.v1.token_types_pb2 import CreateToken
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.common.model import SystemClock, WallMs
from coordinator.common.model.errors import NoLeader
from coordinator.common.model.options import DAY_S
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.state import State
from coordinator.features.auth.tokens.machine import TOKENS, create_token
from coordinator.features.auth.tokens.model import hash_secret, new_secret
from coordinator.features.auth.tokens.user_tokens import public_key


class Tokens(SystemClock):
    """A token table with a manual clock, and a verifier that reads it."""

    def __init__(self) -> None:
        self.draft = Draft(State(), 1, WallMs(1_000), "")
        self.verifier = TokenVerifier(self._fetch, self)
        self.has_leader = True
        self.fetches = 0

    def wall_ms(self) -> WallMs:
        return self.draft.time_ms

    def create(self, **fields: Any) -> str:
        """Create a token and return its secret."""
        secret = new_secret()
        fields = {"name": "web", "role": "service", "secret_hash": hash_secret(secret), "ttl_s": 60, **fields}
        fields["public_key"] = public_key(secret)
        create_token(self.draft, CreateToken(**fields))
        return secret

    async def restart(self) -> None:
        """Replace the verifier, as a worker's restart does."""
        await self.verifier.close()
        self.verifier = TokenVerifier(self._fetch, self)
        self.verifier.start_polling()
        await self.verifier.refresh_soon().wait()

    def expiring_after(self, days: float) -> list[str]:
        """Let time pass, and return the names of the tokens that then need replacing."""
        self.draft.time_ms = WallMs(self.draft.time_ms + round(days * DAY_S * 1_000))
        return [token.name for token in self.verifier.expiring()]

    async def _fetch(self, known_digest: bytes) -> SyncTokensResponse:
        self.fetches += 1
        if not self.has_leader:
            raise NoLeader("no leader")
        tokens = [token.to_proto() for token in TOKENS.of(self.draft).values()]
        return SyncTokensResponse(tokens=tokens, digest=b"%d" % self.fetches)
