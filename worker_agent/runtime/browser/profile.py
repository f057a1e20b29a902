"""What an agent's browser keeps for a user: logins, permissions, and where each conversation's tab is.

The profile is one secret row. It is the truth, and a running browser is only a cache of it. Nothing here is recorded in
a journal, so use it inside steps, and return none of it.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import msgspec

from coordinator.api.v1.dispatch_pb2 import BrowserProfileRow, BrowserProfileWrite
from coordinator.apps.secrets.model import BROWSER_PROFILE_BYTES_MAX
from coordinator.common.model.errors import VersionConflict
from worker_agent.common.protocol.requests import ReadBrowserProfile, Runtime, WriteBrowserProfile
from worker_agent.runtime.browser.sites import are_related, site_of

Cookie = dict[str, Any]
"""In Playwright's form."""
Storage = dict[str, str]
Permission = Literal["open", "act"]
"""To "act" is to click and type, and includes opening."""

TABS_MAX = 16
TAB_BYTES_MAX = BROWSER_PROFILE_BYTES_MAX // 2
PERMISSIONS_MAX = 2_000


class PageCopy(msgspec.Struct):
    """The response to a form. Requesting it again would send the form again."""

    headers: dict[str, str]
    compressed_body: bytes


class SavedTab(msgspec.Struct):
    """What another worker needs to bring a tab back."""

    url: str
    revision: str
    """A running tab with another revision is out of date."""
    session_storage: Storage = {}
    typed: dict[str, str] = {}
    """The text in the page's fields, by their references."""
    was_clicked: bool = False
    """Whether the page was clicked since it loaded. It may then have state that loading it again loses."""
    copy: PageCopy | None = None


class _Entry(NamedTuple):
    """An item in one of a profile's mappings."""

    mapping: dict[str, Any]
    key: str
    site: str

    def delete(self) -> None:
        del self.mapping[self.key]


class Profile(msgspec.Struct):
    """In each mapping, the entry that changed last comes last."""

    permissions: dict[str, Permission] = {}
    """By site."""
    cookies: dict[str, Cookie] = {}
    """By `cookie_key`."""
    local_storage: dict[str, Storage] = {}
    """By origin."""
    tabs: dict[str, SavedTab] = {}
    """By thread."""

    def allows(self, site: str, permission: Permission) -> bool:
        """Return whether the user has given a permission for a site."""
        return self.permissions.get(site) in (permission, "act")

    def sites_for_acting(self) -> list[str]:
        """Return the sites where the agent may click and type."""
        return [site for site, permission in self.permissions.items() if permission == "act"]

    def allow(self, site: str, permission: Permission) -> None:
        """Add a permission."""
        if not self.allows(site, permission):
            _put_last(self.permissions, site, permission)
        _keep_last(self.permissions, PERMISSIONS_MAX)

    def save_tab(self, name: str, tab: SavedTab) -> None:
        """Replace a tab. One that a page has made huge is deleted."""
        is_too_large = len(msgspec.msgpack.encode(tab)) > TAB_BYTES_MAX
        _put_last(self.tabs, name, None if is_too_large else tab)
        _keep_last(self.tabs, TABS_MAX)

    def forget(self, site: str) -> bool:
        """Delete all that belongs to a site, its subdomains and its parent domains. Return whether there was any."""
        entries = [*self._permission_entries(), *self._tab_entries(), *self._login_entries()]
        related = [each for each in entries if are_related(each.site, site)]
        for entry in related:
            entry.delete()
        return bool(related)

    def encode(self) -> bytes:
        """Return the content of the row. If it would be too large, first drop what is least likely to be missed."""
        while True:
            content = msgspec.msgpack.encode(self)
            if len(content) <= BROWSER_PROFILE_BYTES_MAX:
                return content
            expendable = self._expendable()
            for entry in expendable[: 1 + len(expendable) // 4]:
                entry.delete()

    def _expendable(self) -> list[_Entry]:
        """Return the entries of the least valuable kind that is left."""
        logins = self._login_entries()
        tabs = self._tab_entries()
        # Signing in takes typing, so the other sites have mostly left trackers and caches.
        used_sites = self.sites_for_acting()
        trackers = [entry for entry in logins if not any(are_related(entry.site, each) for each in used_sites)]
        return trackers or tabs[:-1] or logins or tabs or self._permission_entries()

    def _permission_entries(self) -> list[_Entry]:
        return [_Entry(self.permissions, site, site) for site in self.permissions]

    def _tab_entries(self) -> list[_Entry]:
        return [_Entry(self.tabs, name, site_of(tab.url)) for name, tab in self.tabs.items()]

    def _login_entries(self) -> list[_Entry]:
        storage = [_Entry(self.local_storage, origin, site_of(origin)) for origin in self.local_storage]
        cookies = [_Entry(self.cookies, key, cookie["domain"].lstrip(".")) for key, cookie in self.cookies.items()]
        return [*storage, *cookies]


def cookie_key(cookie: Mapping[str, Any]) -> str:
    """Return what identifies a cookie in a browser."""
    return " ".join([cookie["domain"], cookie["path"], cookie["name"], cookie.get("partitionKey") or ""])


def changes_between[T](before: Mapping[str, T], after: Mapping[str, T]) -> dict[str, T | None]:
    """Return the entries that differ, with None for a deleted one."""
    return {key: after.get(key) for key in {**before, **after} if before.get(key) != after.get(key)}


def apply_changes[T](mapping: dict[str, T], changes: Mapping[str, T | None]) -> None:
    """Apply the result of `changes_between`. What another tab has changed in other entries stays."""
    for key, value in changes.items():
        _put_last(mapping, key, value)


def _put_last[T](mapping: dict[str, T], key: str, value: T | None) -> None:
    mapping.pop(key, None)
    if value is not None:
        mapping[key] = value


def _keep_last[T](mapping: dict[str, T], count: int) -> None:
    for key in list(mapping)[:-count]:
        del mapping[key]


class ProfileStore:
    """The profile of the task's user."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    async def read(self) -> Profile:
        """Return the profile as it is now."""
        return _decode(await self._read_row())

    async def update[T](self, change: Callable[[Profile], T]) -> T:
        """Let a function change the profile in place, and return its result once that is durable.

        After a conflict with another task of the user, it is called again.
        """
        while True:
            old = await self._read_row()
            profile = _decode(old)
            result = change(profile)
            new = BrowserProfileRow(revision=secrets.token_hex(8), content=profile.encode())
            if new.content == old.content:
                return result
            write = BrowserProfileWrite(expected_revision=old.revision, row=new)
            try:
                await self._runtime.call(WriteBrowserProfile(base64.b64encode(write.SerializeToString()).decode()))
            except VersionConflict:
                continue
            return result

    async def _read_row(self) -> BrowserProfileRow:
        encoded = await self._runtime.call(ReadBrowserProfile())
        return BrowserProfileRow.FromString(base64.b64decode(encoded))


def _decode(row: BrowserProfileRow) -> Profile:
    return msgspec.msgpack.decode(row.content, type=Profile) if row.content else Profile()
