"""Store a user's OAuth connections to other services, and handle the OAuth redirect. No I/O.

Each connection is one ConnectionRow. It is a secret under a name that no user can choose, so it is encrypted, erased
and left out of exports like the others. See worker_agent/connections/README.md.
"""

from __future__ import annotations

import hmac
import secrets

from coordinator.api.v1.connection_pb2 import ConnectionLink, ConnectionRow, ConnectionWrite, OAuthGrant
from coordinator.api.v1.task_pb2 import ReceiveAuthorizationRequest, ReceiveAuthorizationResponse, Task
from coordinator.apps.connections.model import ROW_BYTES_MAX, STATE_TTL_S, check_name
from coordinator.apps.threads.codes import new_code
from coordinator.common.model import Clock
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge, RefusalReason, Refused, VersionConflict
from coordinator.common.model.keys import check_user_id
from coordinator.fleet.tasks.model import FINAL_STATES
from worker_agent.tasks.owner.secrets import RESERVED, Secrets
from worker_agent.tasks.owner.store.tenant import Tenant

CONNECTIONS_MAX = 100
_PREFIX = f"{RESERVED}connection/"


class Connections:
    """Stores the OAuth connections of one shard's users. Methods that take a name raise like those of `Secrets`."""

    def __init__(self, clock: Clock, stored: Secrets) -> None:
        self._clock = clock
        self._secrets = stored

    def read(self, tenant: Tenant, name: str) -> ConnectionRow:
        """Return a connection's row. It is empty if none is stored, or if it comes from another cluster."""
        try:
            return ConnectionRow.FromString(self._secrets.load(tenant, _PREFIX + check_name(name)))
        except Refused:  # It cannot be decrypted. Connecting again replaces it.
            return ConnectionRow()

    def write(self, tenant: Tenant, change: ConnectionWrite) -> None:
        """Replace a connection's row if it still has `change.expected_revision`.

        Repeating the write changes nothing. Raises VersionConflict or PayloadTooLarge.
        """
        check_user_id(tenant.user)
        revision = self.read(tenant, change.name).revision
        if revision and revision == change.row.revision:
            return
        if revision != change.expected_revision:
            raise VersionConflict(f"connection {change.name!r} has changed; read it again")
        if change.row.ByteSize() > ROW_BYTES_MAX:
            raise PayloadTooLarge(f"the tokens of connection {change.name!r} exceed {ROW_BYTES_MAX} bytes")
        if not revision and len(self._names(tenant)) == CONNECTIONS_MAX:
            raise InvalidRequest(
                f"user {tenant.user[:100]!r} already has {CONNECTIONS_MAX} connections; disconnect one"
            )
        self._store(tenant, change.name, change.row)

    def delete(self, tenant: Tenant, name: str) -> OAuthGrant:
        """Delete a connection and its sign-in links. Return its OAuth grant, possibly empty, for revocation."""
        grant = self.read(tenant, name).grant
        self._store(tenant, name, ConnectionRow())
        return grant

    def grants(self, tenant: Tenant) -> list[OAuthGrant]:
        """Return a user's OAuth grants, ordered by connection name. A user who is being erased has none."""
        if tenant.generation.is_erasing:
            return []
        rows = [self.read(tenant, name) for name in self._names(tenant)]
        return [row.grant for row in rows if row.HasField("grant")]

    def receive(self, tenant: Tenant, turn: Task, request: ReceiveAuthorizationRequest) -> ReceiveAuthorizationResponse:
        """Store the OAuth redirect for a turn's sign-in link, and return the confirmation code for the browser.

        Only that browser knows the authorization code, so only it can repeat the request, as a reload does.

        Raises:
            Refused: The OAuth `state` is wrong, used or too old, or its turn no longer waits.
        """
        row = self.read(tenant, request.name)
        link = next((each for each in row.links if _is_equal(each.state, request.state)), None)
        if link is None or not self._accepts(link, turn, request):
            raise Refused(RefusalReason.PRECONDITION, "the link is unknown, used or expired; ask for another")
        if not link.HasField("response"):
            link.response.CopyFrom(request.response)
            link.confirmation_code = new_code()
            row.revision = secrets.token_hex(8)
            self._store(tenant, request.name, row)
        return ReceiveAuthorizationResponse(user=tenant.user, link_id=link.id, confirmation_code=link.confirmation_code)

    def _accepts(self, link: ConnectionLink, turn: Task, request: ReceiveAuthorizationRequest) -> bool:
        if turn.state in FINAL_STATES or turn.cancel_requested:
            return False
        if link.HasField("response"):
            return _is_equal(link.response.code, request.response.code)
        return self._clock.wall_ms() <= link.created_unix_ms + 1000 * STATE_TTL_S

    def _names(self, tenant: Tenant) -> list[str]:
        return self._secrets.names(tenant, _PREFIX, CONNECTIONS_MAX)

    def _store(self, tenant: Tenant, name: str, row: ConnectionRow) -> None:
        is_empty = not row.HasField("grant") and not row.links
        self._secrets.store(tenant, _PREFIX + name, None if is_empty else row.SerializeToString())


def _is_equal(stored: str, given: str) -> bool:
    return hmac.compare_digest(stored.encode(), given.encode())
