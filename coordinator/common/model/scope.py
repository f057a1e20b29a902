"""Which tasks a token or a running handler may submit and see. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.keys import SYSTEM_USER, check_user_id, reserved_user
from coordinator.common.model.options import check_id

TASK_NAMES_MAX = 100


@dataclass(frozen=True, slots=True)
class Scope:
    """The user, task names and priority class that a caller is restricted to. The default scope is unrestricted."""

    user: str | None = None
    """None for any user. A handler whose task has no user has "", which covers only other such tasks."""
    tasks: frozenset[str] | None = None
    """Names of tasks and pipelines; None for all."""
    priority_max: str = ""
    """The most urgent class, "P0" to "P6"; empty for no limit. Less urgent classes sort later."""
    needs_user: bool = False
    """Whether submissions must name a user, so that per-user quotas apply."""
    is_sign_in: bool = False
    """Whether the user has signed in at the application's own service, and so may manage their secrets."""
    allow_schedules: bool = True
    """Whether it may create work that starts later, and so can spend after the caller's token has expired."""

    @classmethod
    def parse(
        cls,
        user: str | None = None,
        tasks: Iterable[str] | None = None,
        priority_max: str = "",
        *,
        allow_schedules: bool = False,
    ) -> Self:
        """Build a token's scope. A token for any user may always schedule, and one user's only with `allow_schedules`.

        Raises:
            InvalidRequest: A value is invalid. So is an empty user or list, which must not mean "all".
        """
        names = frozenset([tasks] if isinstance(tasks, str) else tasks or ())
        if user is not None:
            check_user_id(user)
            if SYSTEM_USER.fullmatch(user):
                raise reserved_user(user)
        if tasks is not None and not 1 <= len(names) <= TASK_NAMES_MAX:
            raise InvalidRequest(f"the token lists {len(names)} tasks; list 1 to {TASK_NAMES_MAX}")
        for name in sorted(names):
            if advice := check_id(name):
                raise InvalidRequest(f"invalid task name {name[:64]!r}; {advice}")
        if not re.fullmatch("([Pp][0-6])?", priority_max):
            raise InvalidRequest(f"invalid priority {priority_max[:64]!r}; use P0 to P6")
        return cls(user, names or None, priority_max.upper(), allow_schedules=allow_schedules or user is None)

    @classmethod
    def of_handler(cls, user: str, cross_user: bool, priority_max: str = "") -> Self:
        """Return the scope of a handler that runs a task of `user`."""
        return cls(None if cross_user else user, priority_max=priority_max)

    @property
    def is_limited(self) -> bool:
        """Whether it limits the user, the task names or the class."""
        return self.user is not None or self.tasks is not None or bool(self.priority_max)

    def lists(self, name: str) -> bool:
        """Return whether a task or pipeline name is within the scope."""
        return self.tasks is None or name in self.tasks

    def covers(self, user: str, name: str) -> bool:
        """Return whether the caller may see a task. For a pipeline item, pass the pipeline's name."""
        return self.user in (None, user) and self.lists(name)

    def check(self, user: str, name: str = "", priority: str = "") -> None:
        """Raise Forbidden unless the caller may act as `user`, and use the task name and class if they are given."""
        if self.user not in (None, user):
            raise Forbidden(
                f"cannot act {_describe(user)}, only {_describe(self.user or '')}; "
                "use a token for that user or, in a handler, declare the task with cross_user=True"
            )
        if self.needs_user and not user:
            raise Forbidden("the submission has no user; pass `user`, or create the token with --allow-no-user")
        if name and not self.lists(name):
            allowed = ", ".join(sorted(self.tasks or ())) or "none"
            raise Forbidden(f"the caller may not submit {name[:100]!r}; the tasks of its token or source: {allowed}")
        if priority and priority < self.priority_max:
            raise Forbidden(
                f"priority {priority} is above the limit of the caller's token or source; use {self.priority_max} to P6"
            )

    def check_may_schedule(self, action: str) -> None:
        """Raise Forbidden unless the caller may create work for later. `action` is such as "create a schedule"."""
        if not self.allow_schedules:
            raise Forbidden(
                f"this user's token may not {action}, because that work could outlast the token; "
                "let a handler do it, or issue the token with `allow_schedules`"
            )

    def narrow(self, claimed: Scope) -> Scope:
        """Return the scope of a user token that a service with this scope has signed."""
        assert self.user is None, "only a scope for any user may sign"
        return Scope(
            user=claimed.user,
            tasks=self.tasks if claimed.tasks is None else frozenset(filter(self.lists, claimed.tasks)),
            priority_max=max(self.priority_max, claimed.priority_max),
            needs_user=self.needs_user,
            allow_schedules=self.allow_schedules and claimed.allow_schedules,
        )


def _describe(user: str) -> str:
    return f"as user {user[:100]!r}" if user else "without a user"
