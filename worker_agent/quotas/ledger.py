"""The decisions of the quota ledger. Pure.

Invariants:
- An operation changes all of its accounts or none of them.
- A reservation is closed once: by its settlement, or by expiry. Expiry charges what a model call last reported, and
  otherwise what is held, since that may be spent. A task's late settlement is charged the difference.
- A reservation expires early when a later attempt of its task reserves, so a dead attempt never blocks its successor.
- Between ticks, memory holds only the open reservations and the day's top users. Accounts live in storage.

One tick is `begin`, `supply` with the rows that it names, any calls of `apply` and `describe`, and `take_rows`. The
caller commits those rows and the changes in `history` together before it answers. If that fails, it discards the ledger
and recovers a new one from storage.

    account/SCOPE/NAME     an Account
    state/open/ID          a Reservation
    state/top/USER         "DAY TOKENS" of one of the day's top users
    state/top-NAME/USER    the same for a measured resource
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from coordinator.api.v1 import quota_pb2
from coordinator.api.v1.quota_pb2 import GetQuotaUsageRequest, QuotaDecision, QuotaOperation, ReserveQuota
from coordinator.common.model import check_key
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    Overloaded,
    QuotaTooSmall,
    RefusalReason,
    Refused,
)
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.quotas import model
from coordinator.features.quotas.model import format_amount
from coordinator.features.quotas.policy import PRIORITY_MULTIPLIERS, Amounts, QuotaRules, Subject
from coordinator.features.quotas.usage import COUNTERS, ERASED_USER, NAME_CHARS_MAX, check_model
from worker_agent.quotas.account import CACHED_TOKENS, DAY_MS, Account, Shortage, rounded
from worker_agent.quotas.budgets import SharedBudgets
from worker_agent.quotas.history import NOTHING, Changes, Counts, Labels, combine, day_of, read_counts

ACCOUNTS, STATE = "account/", "state/"
OPEN = f"{STATE}open/"
TOP = {"tokens": f"{STATE}top/", **{name: f"{STATE}top-{name}/" for name in model.MEASURED}}
RESERVATIONS_MAX = 100_000
EXPIRY_SCAN_MS = 250
SLICE_SHARE = 0.25
LATE_SETTLEMENT_MS = 3_600_000

_DONE = QuotaDecision(allowed=True)


class Reservation(NamedTuple):
    """An open reservation."""

    expires_ms: int
    ttl_ms: int
    hold: Amounts
    subjects: list[Subject]
    labels: Labels | None = None
    """Set for a model call."""
    counts: Counts = NOTHING
    """What a model call has used so far."""
    has_expired: bool = False
    """It holds nothing, its `counts` are charged, and it only awaits a late settlement."""
    task_id: str = ""
    claimed_unix_ms: int = 0


def account_key(subject: Subject) -> str:
    """Return the key of a subject's row."""
    return f"{ACCOUNTS}{subject.scope}/{subject.name}"


def read_account(policy: QuotaRules, key: str, row: bytes | None) -> Account:
    """Decode an account's row."""
    subject = Subject(*key.removeprefix(ACCOUNTS).split("/", 1))
    return Account(subject, policy.limits(subject), row)


class Ledger:
    """Counts the usage of the whole cluster."""

    def __init__(self) -> None:
        self._open: dict[str, Reservation] = {}
        self._by_task: dict[str, set[str]] = {}
        """The ids in `_open`, by task id."""
        self._top: dict[str, dict[str, tuple[int, float]]] = {name: {} for name in TOP}
        """Day and amount by resource and user. These pairs only grow, so keeping the largest is exact."""
        self._top_floor = dict.fromkeys(TOP, (0, 0.0))
        self._scanned_at_ms = 0
        self._policy, self._now_ms = QuotaRules(), 0
        self._needed: list[Subject] = []
        self._expired: list[str] = []
        self._accounts: dict[Subject, Account] = {}
        self._changed: set[Subject] = set()
        self._rows: dict[str, bytes | None] = {}
        self.budgets = SharedBudgets()
        self.history = Changes()
        """What the current tick adds to the usage history."""

    def recover(self, key: str, row: bytes) -> None:
        """Load one stored row from under `STATE`."""
        if key.startswith(OPEN):
            stored = Reservation(*json.loads(row))
            subjects, labels = [Subject(*each) for each in stored.subjects], stored.labels and Labels(*stored.labels)
            self._remember(key.removeprefix(OPEN), stored._replace(subjects=subjects, labels=labels))
        for resource, prefix in TOP.items():
            if key.startswith(prefix):
                day, amount = row.split()
                self._top[resource][key.removeprefix(prefix)] = int(day), float(amount)

    def begin(
        self, policy: QuotaRules, now_ms: int, requests: Iterable[QuotaOperation | GetQuotaUsageRequest]
    ) -> list[str]:
        """Start a tick, and return the keys of the rows that it needs."""
        self._policy, self._now_ms, self._expired, self.history = policy, now_ms, [], Changes()
        if abs(now_ms - self._scanned_at_ms) >= EXPIRY_SCAN_MS:
            expired = [id_ for id_, each in self._open.items() if each.expires_ms <= now_ms]
            self._expired = expired[: model.OPERATIONS_MAX]
            self._scanned_at_ms = now_ms if len(expired) <= model.OPERATIONS_MAX else 0
        needed = {subject for id_ in self._expired for subject in self._open[id_].subjects}
        for request in requests:
            if isinstance(request, GetQuotaUsageRequest):
                needed.update(self._queried_subjects(request))
            elif request.HasField("reserve"):
                needed.update(self._subjects(request.reserve))
                needed.update(*(each.subjects for each in self._superseded(request.reserve).values()))
            elif reservation := self._open.get(request.reservation_id):
                needed.update(reservation.subjects)
        self._needed = list(needed)
        return list(map(account_key, self._needed))

    def supply(self, rows: Sequence[bytes | None]) -> None:
        """Load the rows that `begin` named, and expire overdue reservations."""
        for subject, row in zip(self._needed, rows, strict=True):
            self._accounts[subject] = Account(subject, self._policy.limits(subject), row)
        for reservation_id in self._expired:
            reservation = self._open[reservation_id]
            for subject in reservation.subjects:  # An idle ledger has no ticks, so the expiry may be long past.
                self._accounts[subject].advance(reservation.expires_ms)
            self._expire(reservation_id, reservation)
        for subject, account in self._accounts.items():
            if account.follow_step_back(self._now_ms):
                self._changed.add(subject)  # Even if it only refuses, or it would never start to drain.
            account.advance(self._now_ms)

    def sweep(self, rows: Iterable[tuple[str, bytes]]) -> None:
        """Delete those of the stored accounts whose counters have all returned to zero."""
        for key, row in rows:
            account = read_account(self._policy, key, row)
            account.advance(self._now_ms)
            if not account.charged and not account.held:
                self._rows[key] = None  # `take_rows` overrides this if the tick changes the account.

    def anonymize(self, user: str) -> None:
        """Count a user's open model calls under ERASED_USER."""
        for reservation_id, each in self._open.items():
            if each.labels and each.labels.user == user:
                self._store(reservation_id, each._replace(labels=each.labels._replace(user=ERASED_USER)))

    def take_rows(self) -> dict[str, bytes | None]:
        """End the tick, and return the rows to write. None deletes a row."""
        rows = self._rows
        for subject in self._changed:
            account = self._accounts[subject]
            rows[account_key(subject)] = account.encode()
            for resource in TOP if subject.scope == "user" else ():
                if amount := account.charged.get(f"{resource}_per_day"):
                    self._rank(resource, subject.name, (account.time_ms // DAY_MS, amount))
        self._rows, self._accounts, self._changed = {}, {}, set()
        return rows

    def apply(self, operation: QuotaOperation) -> QuotaDecision:
        """Apply one of the tick's operations. Errors are returned in the decision."""
        reservation_id = operation.reservation_id
        try:
            check_key(reservation_id, "reservation id")
            match operation.WhichOneof("kind"):
                case "reserve":
                    return self._reserve(reservation_id, operation.reserve)
                case "settle":
                    self._settle(reservation_id, operation.settle)
                case "renew":
                    self._renew(reservation_id, operation.renew)
                case _:
                    raise InvalidRequest("the operation is empty; set reserve, settle or renew")
        except CoordinatorError as error:
            return QuotaDecision(error=encode_error(error))
        return _DONE

    def describe(self, request: GetQuotaUsageRequest) -> quota_pb2.GetQuotaUsageResponse:
        """Answer one of the tick's queries."""
        policy = self._policy
        count = sum(not each.has_expired for each in self._open.values())
        response = quota_pb2.GetQuotaUsageResponse(profile=policy.profile, open_reservations=count)
        for subject in self._queried_subjects(request):
            account, (scope, name) = self._accounts[subject], subject
            tier = policy.tier(name) if scope == "user" else ""
            response.accounts.add(scope=scope, name=name, tier=tier, limits=account.limits, usage=account.usage())
        for priority in () if request.top else PRIORITY_MULTIPLIERS:
            requested, granted = policy.allocate(request.user, request.instance, priority)
            response.allocations.add(priority=priority, requested=requested, granted=granted)
        return response

    def _subjects(self, request: ReserveQuota) -> list[Subject]:
        return self._policy.subjects(request.user or None, request.instance or None)

    def _superseded(self, request: ReserveQuota) -> dict[str, Reservation]:
        return {
            id_: each
            for id_ in sorted(self._by_task.get(request.task_id, ()))
            if (each := self._open[id_]).claimed_unix_ms < request.claimed_unix_ms and not each.has_expired
        }

    def _queried_subjects(self, request: GetQuotaUsageRequest) -> list[Subject]:
        if not request.top:
            return self._policy.subjects(request.user, request.instance)
        top = self._top[request.top_by or "tokens"]
        today = sorted((-amount, user) for user, (day, amount) in top.items() if day >= self._now_ms // DAY_MS)
        return [Subject("user", user) for _, user in today[: request.top]]

    def _reserve(self, reservation_id: str, request: ReserveQuota) -> QuotaDecision:
        spend, hold = _read_amounts(request.spend, model.CONSUMABLES), _read_amounts(request.hold, model.RESOURCES)
        subjects = self._subjects(request)
        for scope, name in subjects:
            if name:
                check_key(name, scope)
        if request.task_id:
            check_key(request.task_id, "task id")
        if not 0 <= request.ttl_s <= model.TTL_S_MAX:
            raise InvalidRequest(f"ttl_s is {request.ttl_s:g}; use 0 to {model.TTL_S_MAX:g}")
        labels, counts = self._labels(request), read_counts(request.usage)
        if existing := self._open.get(reservation_id):
            if existing.subjects[0] != subjects[0]:
                raise InvalidRequest(f"reservation {reservation_id!r} belongs to another user; choose a unique id")
            return QuotaDecision(allowed=True, reservation_id=reservation_id, held=existing.hold)
        for id_, superseded in self._superseded(request).items():
            self._expire(id_, superseded)
        accounts, required = [self._accounts[subject] for subject in subjects], dict(spend)
        limited = [] if request.is_sent else [account for account in accounts if account.limits]
        if request.usage.unpriced_calls:
            _refuse_unpriced(limited, request.model)
        # Only a model call's prompt must fit. Otherwise the end of a budget, and all of a small one, would be unusable.
        # It still holds room for its reply, so that no further call starts beside one that may overdraw.
        least = _charges(counts) if labels else {}
        for resource, amount in hold.items():
            if request.is_slice:
                left = min(account.available(resource) for account in accounts) - spend.get(resource, 0)
                hold[resource] = math.floor(max(0, min(amount, SLICE_SHARE * left)))
            else:
                required[resource] = spend.get(resource, 0) + min(amount, least.get(resource, amount))
        if shortages := [each for account in limited for each in account.shortages(required)]:
            self.budgets.on_refusal(shortages, self._now_ms)
            return self._refuse(max(shortages, key=lambda shortage: shortage.delay_ms))
        if len(self._open) >= RESERVATIONS_MAX:
            raise Overloaded(f"{RESERVATIONS_MAX} quota reservations are open; try again later")
        for account in accounts:
            account.charge(spend)
            account.hold(hold, 1)
        self._changed.update(subjects)
        ttl_ms = math.ceil(1000 * (request.ttl_s or model.DEFAULT_TTL_S))
        opened = Reservation(self._now_ms + ttl_ms, ttl_ms, hold, subjects, labels, counts)
        self._store(reservation_id, opened._replace(task_id=request.task_id, claimed_unix_ms=request.claimed_unix_ms))
        return QuotaDecision(allowed=True, reservation_id=reservation_id, held=hold)

    def _labels(self, request: ReserveQuota) -> Labels | None:
        if not request.HasField("usage"):
            return None
        check_model(request.model)
        if len(request.task) > NAME_CHARS_MAX or "/" in request.task or not request.task.isprintable():
            raise InvalidRequest(f"invalid task name {request.task[:60]!r}; use the name of a handler")
        return Labels(day_of(self._now_ms).isoformat(), request.user, request.task, request.model)

    def _renew(self, reservation_id: str, request: quota_pb2.RenewQuota) -> None:
        if (reservation := self._find(reservation_id)).has_expired:
            raise Refused(RefusalReason.NOT_FOUND, f"reservation {reservation_id!r} has expired; settle it")
        counts = read_counts(request.usage) if request.HasField("usage") else reservation.counts
        self._store(reservation_id, reservation._replace(expires_ms=self._now_ms + reservation.ttl_ms, counts=counts))

    def _settle(self, reservation_id: str, request: quota_pb2.SettleQuota) -> None:
        used, counts = _read_amounts(request.used, (*model.CONSUMABLES, *model.MEASURED)), read_counts(request.usage)
        reservation = self._find(reservation_id)
        if reservation.has_expired:
            counts = combine(counts, reservation.counts, -1)
        if request.HasField("usage") or reservation.has_expired:
            used = _charges(counts)
        if request.usage.unpriced_calls and "usd" in reservation.hold:  # Omitting the cost must not escape a budget.
            used["usd"] = reservation.hold["usd"]
        self._close(reservation_id, used, counts)

    def _expire(self, reservation_id: str, reservation: Reservation) -> None:
        if reservation.has_expired or not reservation.labels:
            self._close(reservation_id, reservation.hold, NOTHING)
            return
        self._close(reservation_id, _charges(reservation.counts), reservation.counts)
        if reservation.labels.task:  # Its worker may only be cut off, or the ledger may have been down.
            late = reservation._replace(expires_ms=self._now_ms + LATE_SETTLEMENT_MS, hold={}, has_expired=True)
            self._store(reservation_id, late)

    def _refuse(self, shortage: Shortage) -> QuotaDecision:
        limit = f"{shortage.limit_name} of {shortage.subject} is {format_amount(shortage.limit)}"
        amount = format_amount(shortage.amount)
        if shortage.delay_ms == math.inf:
            raise QuotaTooSmall(
                f"{limit}, so {amount} can never be allowed; ask for less or see `clusterctl quota set`"
            )
        delay_ms = math.ceil(shortage.delay_ms)
        return QuotaDecision(
            throttle_delay_ms=delay_ms,
            retry_after=(self._now_ms + delay_ms) / 1000,
            current_usage=shortage.usage,
            limit=shortage.limit,
            limit_name=shortage.limit_name,
            scope=shortage.subject.scope,
            reason=f"{limit}, with {format_amount(shortage.usage)} used and {amount} requested",
        )

    def _find(self, reservation_id: str) -> Reservation:
        if reservation := self._open.get(reservation_id):
            return reservation
        message = f"reservation {reservation_id!r} is not open; it was settled or has expired"
        raise Refused(RefusalReason.NOT_FOUND, message)

    def _remember(self, reservation_id: str, reservation: Reservation) -> None:
        self._open[reservation_id] = reservation
        if reservation.task_id:
            self._by_task.setdefault(reservation.task_id, set()).add(reservation_id)

    def _store(self, reservation_id: str, reservation: Reservation) -> None:
        self._remember(reservation_id, reservation)
        self._rows[OPEN + reservation_id] = json.dumps(reservation).encode()

    def _close(self, reservation_id: str, used: Amounts, counts: Counts) -> None:
        reservation = self._find(reservation_id)
        if reservation.labels and any(counts):
            self.history.add(reservation.labels, counts)
        for subject in reservation.subjects:
            self._accounts[subject].hold(reservation.hold, -1)
            self._accounts[subject].charge(used)
        self._changed.update(reservation.subjects)
        del self._open[reservation_id]
        if others := self._by_task.pop(reservation.task_id, set()) - {reservation_id}:
            self._by_task[reservation.task_id] = others
        self._rows[OPEN + reservation_id] = None

    def _rank(self, resource: str, user: str, score: tuple[int, float]) -> None:
        top, prefix = self._top[resource], TOP[resource]
        if score <= top.get(user, self._top_floor[resource]):
            return
        top[user], self._rows[prefix + user] = score, b"%d %r" % score
        if len(top) > model.TOP_USERS_MAX:
            last = min(top, key=top.__getitem__)
            self._top_floor[resource], self._rows[prefix + last] = top.pop(last), None


def _charges(counts: Counts) -> dict[str, float]:
    usage = dict(zip(COUNTERS, counts, strict=True))
    return {
        "tokens": usage["input_tokens"] + usage["output_tokens"],
        CACHED_TOKENS: usage["cached_tokens"],
        "usd": usage["cost_usd"],
    }


def _refuse_unpriced(accounts: Iterable[Account], model_name: str) -> None:
    """Raise QuotaTooSmall if a limit in money applies, because a call without a price would escape it."""
    for account in accounts:
        if name := next((name for name in account.limits if name.startswith("usd_")), ""):
            what = f"the price of model {model_name!r} is unknown" if model_name else "the call has no price"
            raise QuotaTooSmall(
                f"{name} of {account.subject} is {format_amount(account.limits[name])}, but {what}; "
                "add it as [[llm.prices]] in cluster.toml, or pass cost_usd to `reserve`"
            )


def _read_amounts(amounts: Amounts, resources: Sequence[str]) -> dict[str, float]:
    model.check_amounts(amounts, resources)
    return {name: rounded(name, amounts[name]) for name in amounts}
