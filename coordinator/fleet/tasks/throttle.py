"""Client-side throttling: decide which turns a router forwards to an owner that is refusing them. No I/O.

A refusal by the owner costs an RPC and a wait, on the event loop that also serves P0. So after one, the router forwards
FORWARDED_PER_ACCEPTED turns for each that is accepted, and refuses the rest itself. The surplus keeps the owner's queue
from running empty, and finds new capacity. See Beyer et al., "Site Reliability Engineering", chapter 21.

A turn is *extra* if its user has another one open here. As at the owner, such turns are counted apart, for each user.
So a user who floods uses up nothing that the others need.

Invariant: a turn is refused only if its owner has refused one of its kind within ACTIVE_S, and OPEN_TURNS_MIN are open.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from cachetools import TTLCache

FORWARDED_PER_ACCEPTED = 1.5
SPREAD_S = 3.0
"""The time constant with which the surplus becomes available, and with which unused credit decays.

An overloaded owner admits in bursts, between which it refuses all that wait. If the surplus were spent at once, each
pause would use up all credit, and the next burst would find nothing to admit.
"""
OPEN_TURNS_MIN = 2
"""This many turns may be open without credit, so that a throttle never locks itself."""
ACTIVE_S = 3.0
CREDITS_MAX = 10_000


class TurnKind(NamedTuple):
    """The turns that are throttled together. Those of another worker, task or class may well be accepted."""

    owner: str
    """The address of the worker."""
    task: str
    priority: int
    """The class that the caller has asked for, or 0."""
    priority_max: int
    """The most urgent class that the caller's token allows, or 0."""


class _Account(NamedTuple):
    """Identifies the extra turns of one user or, if `user` is empty, all turns of a kind that are not extra."""

    kind: TurnKind
    user: str


class Permit(NamedTuple):
    """Allows one turn to be forwarded. The turn is *open* until its permit is returned."""

    kind: TurnKind
    user: str
    account: _Account
    has_paid: bool


class _Credit:
    """How many more turns of one account may be forwarded."""

    def __init__(self, now_s: float) -> None:
        self.available = 0.0
        self.deferred = 0.0
        self._updated_s = now_s

    def advance(self, now_s: float) -> None:
        kept_share = math.exp((self._updated_s - now_s) / SPREAD_S)
        self.available = self.available * kept_share + self.deferred * (1 - kept_share)
        self.deferred *= kept_share
        self._updated_s = now_s


class Throttle:
    """One router's record of what owners accept. Pass each permit to one of the three `on_` methods."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._credits = TTLCache[_Account, _Credit](CREDITS_MAX, ACTIVE_S, timer=now_s)
        """Only the accounts in here are throttled."""
        self._open = Counter[_Account]()
        """A user's account counts all of that user's open turns, including the one that is not extra."""

    def request_permit(self, kind: TurnKind, user: str) -> Permit | None:
        """Return a permit to forward a turn, or None if it is to be refused."""
        own = _Account(kind, user)
        account = own if own in self._open else _Account(kind, "")
        credit = self._find_credit(account)
        has_paid = False
        if credit and credit.available >= 1:
            credit.available -= 1
            has_paid = True
        elif credit and self._open[account] >= OPEN_TURNS_MIN:
            return None
        for each in {account, own}:
            self._open[each] += 1
        return Permit(kind, user, account, has_paid)

    def on_accepted(self, permit: Permit) -> None:
        """Note that the owner has stored a turn. Another may take its place at once."""
        self._close(permit)
        credit = self._find_credit(permit.account)
        if credit:
            credit.available += 1
            credit.deferred += FORWARDED_PER_ACCEPTED - 1

    def on_refused(self, permit: Permit, *, is_user_limit: bool) -> None:
        """Note that the owner has refused a turn. With `is_user_limit`, it might have accepted another user's."""
        account = _Account(permit.kind, permit.user) if is_user_limit else permit.account
        if account == permit.account:
            self._close(permit)
        else:
            self.on_unused(permit)  # The other users get their credit back.
        self._credits[account] = self._credits.get(account) or _Credit(self._now_s())

    def on_unused(self, permit: Permit) -> None:
        """Take back a permit whose turn says nothing about the load, for example because it was invalid."""
        self._close(permit)
        credit = self._find_credit(permit.account)
        if credit and permit.has_paid:
            credit.available += 1

    def _find_credit(self, account: _Account) -> _Credit | None:
        credit = self._credits.get(account)
        if credit:
            credit.advance(self._now_s())
        return credit

    def _close(self, permit: Permit) -> None:
        for each in {permit.account, _Account(permit.kind, permit.user)}:
            self._open[each] -= 1
            if not self._open[each]:
                del self._open[each]
