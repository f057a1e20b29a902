"""Access control lists (ACLs), which replace the modes 0600 and 0700. Accounts are identified by SID strings.

An object is *private* if only SYSTEM, administrators, the current account, and accounts that were deliberately given
full control can access it. Files inherit the ACL of a private directory. A service can therefore read a key that an
administrator has written to its directory.
"""

from __future__ import annotations

import functools
import hashlib
import re
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import win32api
import win32security

from coordinator.common.runtime.windows.errors import os_errors

SYSTEM = "S-1-5-18"
LOCAL_SERVICE = "S-1-5-19"
NETWORK_SERVICE = "S-1-5-20"
ADMINISTRATORS = "S-1-5-32-544"
FULL_CONTROL = 0x1F01FF
READ_AND_EXECUTE = 0x1200A9

_OWNER_PLACEHOLDERS = ("S-1-3-0", "S-1-3-4")
_SPECIFIC_ACCOUNT = re.compile(r"S-1-5-(19|20|80(-\d+){5}|21(-\d+){3}-\d{4,})")
"""Service accounts, and accounts that an administrator created. Excludes built-in groups such as Users."""
_BUILT_IN = {
    "LOCALSYSTEM": SYSTEM,
    r"NT AUTHORITY\LOCALSERVICE": LOCAL_SERVICE,
    r"NT AUTHORITY\NETWORKSERVICE": NETWORK_SERVICE,
}
_DACL = win32security.DACL_SECURITY_INFORMATION


def token_user(token: Any) -> str:
    """Return the SID of an access token's account."""
    sid, _ = win32security.GetTokenInformation(token, win32security.TokenUser)
    return str(win32security.ConvertSidToStringSid(sid))


@functools.cache
def current_user() -> str:
    """Return the SID of this process's account."""
    return token_user(win32security.OpenProcessToken(win32api.GetCurrentProcess(), win32security.TOKEN_QUERY))


def trusted_accounts() -> tuple[str, ...]:
    """Return the accounts that can already control this process."""
    return SYSTEM, ADMINISTRATORS, current_user()


def lookup(account: str) -> str:
    """Return the SID of an account name."""
    domain, _, name = account.upper().partition("\\")
    if domain == "NT SERVICE":  # Windows can look it up only after the service has been created.
        digest = hashlib.sha1(name.encode("utf-16-le"), usedforsecurity=False).digest()
        return "S-1-5-80-" + "-".join(map(str, struct.unpack("<5I", digest)))
    if sid := _BUILT_IN.get(account.upper()):
        return sid
    with os_errors(account):
        found, _, _ = win32security.LookupAccountName(None, account.removeprefix(".\\"))
    return str(win32security.ConvertSidToStringSid(found))


def _descriptor(entries: str, owner: str) -> Any:
    # "P" blocks inheritance from the parent.
    return win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(f"O:{owner}D:P{entries}", 1)


def private_attributes(others: Mapping[str, int] | None = None, *, owner: str = "") -> Any:
    """Return SECURITY_ATTRIBUTES that admit only SYSTEM, administrators, the owner, and `others` with their masks.

    The owner defaults to the current account.
    """
    owner = owner or current_user()
    rights = {sid: hex(mask) for sid, mask in (others or {}).items()} | dict.fromkeys(
        (SYSTEM, ADMINISTRATORS, owner), "GA"
    )
    attributes = win32security.SECURITY_ATTRIBUTES()
    attributes.bInheritHandle = False
    attributes.SECURITY_DESCRIPTOR = _descriptor("".join(f"(A;;{mask};;;{sid})" for sid, mask in rights.items()), owner)
    return attributes


def _read(path: Path) -> Any:
    with os_errors(path):
        wanted = _DACL | win32security.OWNER_SECURITY_INFORMATION
        return win32security.GetNamedSecurityInfo(str(path), win32security.SE_FILE_OBJECT, wanted)


def _write(path: Path, dacl: Any, flags: int = 0) -> None:
    with os_errors(path):
        win32security.SetNamedSecurityInfo(
            str(path), win32security.SE_FILE_OBJECT, _DACL | flags, None, None, dacl, None
        )


def owner(path: Path) -> str:
    """Return the SID of a file's owner, who can always change its ACL."""
    return str(win32security.ConvertSidToStringSid(_read(path).GetSecurityDescriptorOwner()))


def is_private(path: Path) -> bool:
    """Return whether a file or directory is private."""
    dacl = _read(path).GetSecurityDescriptorDacl()
    if dacl is None:
        return False
    for (kind, _), mask, *_, account in map(dacl.GetAce, range(dacl.GetAceCount())):
        sid = win32security.ConvertSidToStringSid(account)
        is_trusted = sid in (*trusted_accounts(), *_OWNER_PLACEHOLDERS)
        is_deliberate = mask == FULL_CONTROL and _SPECIFIC_ACCOUNT.fullmatch(sid)
        if kind != win32security.ACCESS_DENIED_ACE_TYPE and not is_trusted and not is_deliberate:
            return False
    return True


def restrict(directory: Path) -> None:
    """Make a directory private, along with the contents that inherit from it."""
    if not is_private(directory):
        descriptor = _descriptor("".join(f"(A;OICI;FA;;;{sid})" for sid in trusted_accounts()), current_user())
        _write(directory, descriptor.GetSecurityDescriptorDacl(), win32security.PROTECTED_DACL_SECURITY_INFORMATION)


def grant(path: Path, sid: str, mask: int) -> None:
    """Give an account access to a file, or to a directory and its contents."""
    dacl = _read(path).GetSecurityDescriptorDacl()
    if dacl is not None:  # Without an ACL, everyone has access.
        inherit = win32security.OBJECT_INHERIT_ACE | win32security.CONTAINER_INHERIT_ACE if path.is_dir() else 0
        dacl.AddAccessAllowedAceEx(win32security.ACL_REVISION, inherit, mask, win32security.ConvertStringSidToSid(sid))
        _write(path, dacl)
