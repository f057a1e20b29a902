"""Store the profile of the browser that an agent uses for a user, so that the user stays signed in. No I/O.

The row is a secret under a name that no user can choose, so it is encrypted, erased and left out of exports like the
others. worker_agent/runtime/browser/profile.py has its content.
"""

from __future__ import annotations

from coordinator.api.v1.dispatch_pb2 import BrowserProfileRow, BrowserProfileWrite
from coordinator.apps.secrets.model import BROWSER_PROFILE_BYTES_MAX
from coordinator.common.model.errors import PayloadTooLarge, Refused, VersionConflict
from coordinator.common.model.keys import check_user_id
from worker_agent.tasks.owner.secrets import RESERVED, Secrets
from worker_agent.tasks.owner.store.tenant import Tenant

_NAME = f"{RESERVED}browser"


def read(secrets: Secrets, tenant: Tenant) -> BrowserProfileRow:
    """Return a user's browser profile. It is empty if none is stored, or if another cluster has encrypted it."""
    try:
        return BrowserProfileRow.FromString(secrets.load(tenant, _NAME))
    except Refused:  # It cannot be decrypted. The user signs in again, which replaces it.
        return BrowserProfileRow()


def write(secrets: Secrets, tenant: Tenant, change: BrowserProfileWrite) -> None:
    """Replace a user's browser profile if it still has `change.expected_revision`.

    Repeating the write changes nothing. Raises VersionConflict or PayloadTooLarge.
    """
    check_user_id(tenant.user)
    revision = read(secrets, tenant).revision
    if revision and revision == change.row.revision:
        return
    if revision != change.expected_revision:
        raise VersionConflict("the browser profile has changed; read it again")
    if len(change.row.content) > BROWSER_PROFILE_BYTES_MAX:
        raise PayloadTooLarge(f"the browser profile exceeds {BROWSER_PROFILE_BYTES_MAX} bytes")
    secrets.store(tenant, _NAME, change.row.SerializeToString())
