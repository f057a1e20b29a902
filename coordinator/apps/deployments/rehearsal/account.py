"""Another account for the process that imports the app, so that it has neither root's rights nor its key."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NamedTuple

from coordinator.common.model.errors import DefiniteError


class Account(NamedTuple):
    """A user of the operating system."""

    user_id: int
    group_id: int
    group_ids: list[int]
    home: str

    def give(self, directory: Path) -> None:
        """Make it the owner of a directory. Write nothing there afterwards, because it could plant links."""
        if sys.platform != "win32":
            os.chown(directory, self.user_id, self.group_id)


def find_account(name: str) -> Account:
    """Return an account that this process can take on. Raises DefiniteError."""
    if sys.platform == "win32" or os.geteuid() != 0:
        raise DefiniteError(f"only root can rehearse as {name}; use sudo, or omit --rehearse-as")
    import pwd

    try:
        user = pwd.getpwnam(name)
    except KeyError:
        raise DefiniteError(f"this machine has no account {name!r}; name that of its worker") from None
    group_ids = os.getgrouplist(name, user.pw_gid)
    return Account(user_id=user.pw_uid, group_id=user.pw_gid, group_ids=group_ids, home=user.pw_dir)
