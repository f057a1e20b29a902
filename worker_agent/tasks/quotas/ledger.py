"""The decisions of the quota ledger. No I/O.

Invariants:
- An operation changes all of its accounts or none of them.
- A reservation is closed once: by its settlement, or by expiry. Expiry charges what a model call last reported, and
  otherwise what is held, since that may be spent. A task's late settlement is charged the difference.
- A reservation expires early when a later attempt of its task reserves, so a dead attempt never blocks its successor.
- All money that is charged is in the history too, so an operator can find whoever has used up a shared budget.
- Between ticks, memory holds only the open reservations and the day's top users. Accounts live in storage.

One tick is `begin`, `supply` with the rows that it names, any calls of `apply`, `reset` and `describe`, and
`take_rows`. The caller commits those rows and the changes in `history` together before it answers. If that fails, it
discards the ledger and recovers a new one from storage.

    account/SCOPE/NAME     an Account
    state/open/ID          a Reservation
    state/top/USER         "DAY TOKENS" of one of the day's top users
    state/top-NAME/USER    the same for another resource
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from coordinator.api.v1 import quota_pb2
from coordinator.api.v1.quota_pb2 import (
    GetQuotaUsageRequest,
    QuotaDecision,
    QuotaOperation,
    ReserveQuota,
    ResetQuotaBalanceRequest,
)
from coordinator.common.model import check_key
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    Overloaded,
    QuotaTooSmall,
    RefusalReason,
    Refused,
)
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.fleet.quotas import model
from coordinator.fleet.quotas.model import format_amount
from coordinator.fleet.quotas.policy import (
    CLUSTER,
    NO_USER,
    NO_USER_VERSION,
    PRIORITY_MULTIPLIERS,
    Amounts,
    QuotaRules,
    Subject,
    has_built_in_budget,
)
from coordinator.fleet.quotas.usage import ERASED_USER, NAME_CHARS_MAX, check_model
from worker_agent.tasks.quotas import corrections
from worker_agent.tasks.quotas.account import HELD_RETRY_MS, Account, Shortage, rounded
from worker_agent.tasks.quotas.budgets import SharedBudgets
from worker_agent.tasks.quotas.charges import MARGINS, OTHER_USD, built_in_hold, charges_of, correction, margins
from worker_agent.tasks.quotas.history import DAY_MS, NOTHING, Changes, Counts, Labels, day_of, read_counts
from worker_agent.tasks.quotas.rankings import Ranking, Score
from worker_agent.tasks.quotas.reservations import OPEN, OpenReservations, Reservation

ACCOUNTS = "account/"
STATE = "state/"
RESERVATIONS_MAX = 100_000
EXPIRY_SCAN_MS = 250
SLICE_SHARE = 0.25
"""The fraction of a limit's remainder that one client may lease in advance, so that other clients get some too."""
LATE_SETTLEMENT_MS = 3_600_000

LedgerRequest = QuotaOperation | GetQuotaUsageRequest | ResetQuotaBalanceRequest

_DONE = QuotaDecision(allowed=True)


def account_key(subject: Subject) -> str:
    """Return the key of a subject's row."""
    return f"{ACCOUNTS}{subject.scope}/{subject.name}"


def read_account(policy: QuotaRules, key: str, row: bytes | None) -> Account:
    """Decode an account's row."""
    subject = Subject(*key.removeprefix(ACCOUNTS).split("/", 1))
    return Account(subject, policy.limits(subject), row)


class Ledger:
    """Counts the quota usage of the whole cluster, and grants or refuses reservations."""

    def __init__(self, cluster_version: Callable[[], int] = lambda: CLUSTER_VERSION) -> None:
        self._cluster_version = cluster_version
        self.budgets = SharedBudgets()
        self._open = OpenReservations()
        self._rankings = {resource: Ranking(resource) for resource in model.RANKED}
        self._scanned_at_ms = 0

        # The rest belongs to the current tick.
        self.history = Changes()
        self._policy = QuotaRules()
        self._counts_no_user = False
        self._now_ms = 0
        self._day = ""
        self._needed: list[Subject] = []
        self._overdue_ids: list[str] = []
        self._accounts: dict[Subject, Account] = {}
        self._changed: set[Subject] = set()
        self._swept_keys: list[str] = []
        self._ids_to_release: dict[Subject, list[str]] = {}
        self._unranked_rows: dict[str, bytes | None] = {}

    def recover(self, key: str, row: bytes) -> None:
        """Load one stored row from under `STATE`."""
        if key.startswith(OPEN):
            self._open.recover(key, row)
        for ranking in self._rankings.values():
            if key.startswith(ranking.prefix):
                ranking.recover(key, row)

    # A tick

    def begin(self, policy: QuotaRules, now_ms: int, requests: Iterable[LedgerRequest]) -> list[str]:
        """Start a tick (a batch of requests with one commit), and return the keys of the account rows that it needs."""
        self._policy = policy
        self._counts_no_user = self._cluster_version() >= NO_USER_VERSION
        self._now_ms = now_ms
        self._day = day_of(now_ms).isoformat()
        self.history = Changes()
        self._overdue_ids = self._find_overdue()

        needed: set[Subject] = set()
        touched_ids = list(self._overdue_ids)
        for request in requests:
            if isinstance(request, GetQuotaUsageRequest):
                needed.update(self._queried_subjects(request))
            elif isinstance(request, ResetQuotaBalanceRequest):
                subject = Subject(request.scope, request.name)
                needed.update(corrections.subjects_of_reset(subject))
                self._ids_to_release[subject] = self._find_pending_charges(subject)
                touched_ids += self._ids_to_release[subject]
            elif request.HasField("reserve"):
                reserve = request.reserve
                needed.update(self._subjects(reserve))
                touched_ids += self._open.of_earlier_attempts(reserve.task_id, reserve.claimed_unix_ms)
            elif request.reservation_id in self._open.by_id:
                touched_ids.append(request.reservation_id)
        for reservation_id in touched_ids:
            needed.update(self._open.by_id[reservation_id].subjects)
        self._needed = list(needed)
        return list(map(account_key, self._needed))

    def _find_overdue(self) -> list[str]:
        """Return the ids of as many overdue reservations as fit one commit."""
        if abs(self._now_ms - self._scanned_at_ms) < EXPIRY_SCAN_MS:
            return []
        overdue_ids = [key for key, each in self._open.by_id.items() if each.expires_ms <= self._now_ms]
        if len(overdue_ids) <= model.OPERATIONS_MAX:  # Otherwise the next tick scans again.
            self._scanned_at_ms = self._now_ms
        return overdue_ids[: model.OPERATIONS_MAX]

    def _find_pending_charges(self, subject: Subject) -> list[str]:
        """Return the ids of as many of a subject's reservations with a pending charge as fit one commit."""
        ids = (
            reservation_id
            for reservation_id, each in self._open.by_id.items()
            if subject in each.subjects and corrections.has_pending_charge(each)
        )
        return list(islice(ids, model.OPERATIONS_MAX))

    def supply(self, rows: Sequence[bytes | None]) -> None:
        """Load the rows that `begin` named, and expire overdue reservations."""
        for subject, row in zip(self._needed, rows, strict=True):
            self._accounts[subject] = Account(subject, self._policy.limits(subject), row)
        for reservation_id in self._overdue_ids:
            reservation = self._open.by_id[reservation_id]
            for subject in reservation.subjects:  # An idle ledger has no ticks, so the expiry may be long past.
                self._accounts[subject].advance(reservation.expires_ms)
            self._expire(reservation_id)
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
                self._swept_keys.append(key)  # `take_rows` overrides this if the tick changes the account.

    def anonymize(self, user: str) -> None:
        """Count a user's open model calls under ERASED_USER."""
        for reservation_id, each in self._open.by_id.items():
            if each.labels and each.labels.user == user:
                self._open.put(reservation_id, each._replace(labels=each.labels._replace(user=ERASED_USER)))

    def take_rows(self) -> dict[str, bytes | None]:
        """End the tick, and return the rows to write. None deletes a row."""
        rows = self._open.take_rows()
        rows |= self._unranked_rows
        for key in self._swept_keys:
            rows[key] = None
        for subject in self._changed:
            account = self._accounts[subject]
            rows[account_key(subject)] = account.encode()
            if subject.scope == "user":
                rows |= self._rank(account)
        self._swept_keys.clear()
        self._ids_to_release.clear()
        self._unranked_rows.clear()
        self._accounts.clear()
        self._changed.clear()
        return rows

    def _rank(self, account: Account) -> dict[str, bytes | None]:
        rows: dict[str, bytes | None] = {}
        for resource, ranking in self._rankings.items():
            amount = account.charged.get(f"{resource}_per_day")
            if amount:
                rows |= ranking.update(account.subject.name, Score(account.time_ms // DAY_MS, amount))
        return rows

    def apply(self, operation: QuotaOperation) -> QuotaDecision:
        """Apply a reserve, settle or renew operation that was passed to `begin`. The decision carries any error."""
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

    # An operator's correction

    def reset(self, request: ResetQuotaBalanceRequest) -> quota_pb2.ResetQuotaBalanceResponse:
        """Replace an account's balance. First pass the request to `corrections.check_reset` and to `begin`."""
        subject = Subject(request.scope, request.name)
        ids = self._ids_to_release[subject]
        for reservation_id in ids:
            self._release_pending_charge(reservation_id)

        changes = corrections.set_balance(self._accounts[subject], request.amounts)
        if subject.scope in ("user", "no-user"):
            cluster = self._accounts[CLUSTER]
            changes += corrections.set_balance(cluster, corrections.balance_after(cluster, of_user=changes))
        if subject.scope == "user":
            for ranking in self._rankings.values():
                self._unranked_rows |= ranking.remove(subject.name)
        elif subject.scope == "instance":
            unreserved = self._accounts[Subject("unreserved", subject.name)]
            if unreserved.charged:  # It counts only where instances have a reserve.
                changes += corrections.set_balance(unreserved, request.amounts)
        self._changed.update(corrections.subjects_of_reset(subject))
        return quota_pb2.ResetQuotaBalanceResponse(
            corrections=changes, released_reservations=len(ids), is_done=len(ids) < model.OPERATIONS_MAX
        )

    def _release_pending_charge(self, reservation_id: str) -> None:
        """Drop a reservation's estimate, which would otherwise bring a wrong charge back when it expires."""
        reservation = self._open.by_id.get(reservation_id)
        if reservation is None or reservation.has_expired:  # It was closed earlier in this tick.
            return
        released = corrections.without_pending_charge(reservation)
        for subject in reservation.subjects:
            self._accounts[subject].release(reservation.hold)
            self._accounts[subject].hold(released.hold)
        self._changed.update(reservation.subjects)
        self._open.put(reservation_id, released)

    # Queries

    def describe(self, request: GetQuotaUsageRequest) -> quota_pb2.GetQuotaUsageResponse:
        """Return the limits and usage of the accounts that a query names. First pass the query to `begin`."""
        policy = self._policy
        open_count = sum(not each.has_expired for each in self._open.by_id.values())
        response = quota_pb2.GetQuotaUsageResponse(profile=policy.profile, open_reservations=open_count)
        for subject in self._queried_subjects(request):
            account = self._accounts[subject]
            response.accounts.add(
                scope=subject.scope,
                name=subject.name,
                tier=policy.tier(subject.name) if subject.scope == "user" else "",
                limits=account.limits,
                usage=account.usage(),
            )
        if not request.top:
            for priority in PRIORITY_MULTIPLIERS:
                requested, granted = policy.allocate(request.user, request.instance, priority)
                response.allocations.add(priority=priority, requested=requested, granted=granted)
        return response

    def _queried_subjects(self, request: GetQuotaUsageRequest) -> list[Subject]:
        if not request.top:
            subjects = self._policy.subjects(request.user, request.instance)
            return [*subjects, NO_USER] if self._counts_no_user and not request.user else subjects
        users = self._rankings[request.top_by or "tokens"].users(self._now_ms // DAY_MS)
        return [Subject("user", user) for user in users[: request.top]]

    # Opening a reservation

    def _subjects(self, request: ReserveQuota) -> list[Subject]:
        subjects = self._policy.subjects(request.user or None, request.instance or None)
        if not request.user and not self._counts_no_user:
            subjects.remove(NO_USER)
        return subjects

    def _reserve(self, reservation_id: str, request: ReserveQuota) -> QuotaDecision:
        spend = _read_amounts(request.spend, model.CONSUMABLES)
        reservation = self._read_reservation(request)
        existing = self._open.by_id.get(reservation_id)
        if existing:  # The request is a retry.
            if existing.subjects[0] != reservation.subjects[0]:
                raise InvalidRequest(f"reservation {reservation_id!r} belongs to another user; choose a unique id")
            return QuotaDecision(allowed=True, reservation_id=reservation_id, held=existing.hold)
        for earlier_id in self._open.of_earlier_attempts(request.task_id, request.claimed_unix_ms):
            self._expire(earlier_id)

        accounts = [self._accounts[subject] for subject in reservation.subjects]
        if request.is_slice:
            reservation = reservation._replace(hold=_slice(accounts, wanted=reservation.hold, spend=spend))
        if not request.is_sent:
            if reservation.counts.unpriced_calls:
                _refuse_unpriced(accounts, request.model)
            required = spend if request.is_slice else _required(reservation, spend)
            # An SMS or a phone call cannot wait for minutes while a model reads a document.
            is_payment = OTHER_USD in reservation.hold
            shortages = [
                each
                for account in accounts
                if account.limits
                for each in account.shortages(required, counts_margins=not is_payment)
            ]
            if shortages:
                self.budgets.on_refusal(shortages, self._now_ms)
                return self._refuse(max(shortages, key=lambda shortage: shortage.delay_ms))
        if len(self._open.by_id) >= RESERVATIONS_MAX:
            raise Overloaded(f"{RESERVATIONS_MAX} quota reservations are open; try again later")

        for account in accounts:
            account.charge(spend)
            account.hold(reservation.hold)
        if spend.get("usd"):
            self._record(reservation, Counts(cost_usd=spend["usd"]))
        self._changed.update(reservation.subjects)
        self._open.put(reservation_id, reservation)
        return QuotaDecision(allowed=True, reservation_id=reservation_id, held=reservation.hold)

    def _read_reservation(self, request: ReserveQuota) -> Reservation:
        """Return the reservation that a request asks for. Raises InvalidRequest."""
        for what, name in (("user", request.user), ("instance", request.instance), ("task id", request.task_id)):
            if name:
                check_key(name, what)
        if not 0 <= request.ttl_s <= model.TTL_S_MAX:
            raise InvalidRequest(f"ttl_s is {request.ttl_s:g}; use 0 to {model.TTL_S_MAX:g}")
        ttl_ms = math.ceil(1000 * (request.ttl_s or model.DEFAULT_TTL_S))
        labels = self._labels(request)
        estimate = read_counts(request.usage)
        hold = _read_amounts(request.hold, model.RESOURCES)
        if labels:
            hold |= built_in_hold(hold, estimate)
            for name, amount in margins(hold, read_counts(request.usage_max)).items():
                hold[name] = rounded(name, amount)
        return Reservation(
            expires_ms=self._now_ms + ttl_ms,
            ttl_ms=ttl_ms,
            hold=hold,
            subjects=self._subjects(request),
            labels=labels,
            counts=estimate,
            task_id=request.task_id,
            claimed_unix_ms=request.claimed_unix_ms,
        )

    def _labels(self, request: ReserveQuota) -> Labels | None:
        if not request.HasField("usage"):
            return None
        check_model(request.model)
        if len(request.task) > NAME_CHARS_MAX or "/" in request.task or not request.task.isprintable():
            raise InvalidRequest(f"invalid task name {request.task[:60]!r}; use the name of a handler")
        return Labels(day=self._day, user=request.user, task=request.task, model=request.model)

    def _refuse(self, shortage: Shortage) -> QuotaDecision:
        limit = f"{shortage.limit_name} of {shortage.subject} is {format_amount(shortage.limit)}"
        amount = format_amount(shortage.amount)
        if shortage.delay_ms == math.inf:
            raise QuotaTooSmall(
                f"{limit}, so {amount} can never be allowed; ask for less or see `clusterctl quota set`"
            )
        delay_ms = math.ceil(shortage.delay_ms)
        reason = f"{limit}, with {format_amount(shortage.usage)} used and {amount} requested"
        is_spent_budget = shortage.limit_name in model.BUDGETS and delay_ms > HELD_RETRY_MS
        # The refusal of a submission goes to its caller, who may be an end user.
        if is_spent_budget and not shortage.limit_name.startswith("submissions_"):
            reason += "; `clusterctl quota set` raises the limit, and `clusterctl quota reset` corrects wrong charges"
        return QuotaDecision(
            throttle_delay_ms=delay_ms,
            retry_after=(self._now_ms + delay_ms) / 1000,
            current_usage=shortage.usage,
            limit=shortage.limit,
            limit_name=shortage.limit_name,
            scope=shortage.subject.scope,
            reason=reason,
        )

    # Renewing and closing a reservation

    def _renew(self, reservation_id: str, request: quota_pb2.RenewQuota) -> None:
        reservation = self._open.find(reservation_id)
        if reservation.has_expired:
            raise Refused(RefusalReason.NOT_FOUND, f"reservation {reservation_id!r} has expired; settle it")
        if request.is_detached:
            reservation = self._open.remove(reservation_id)._replace(task_id="")
        counts = read_counts(request.usage) if request.HasField("usage") else reservation.counts
        expires_ms = self._now_ms + reservation.ttl_ms
        self._open.put(reservation_id, reservation._replace(expires_ms=expires_ms, counts=counts))

    def _settle(self, reservation_id: str, request: quota_pb2.SettleQuota) -> None:
        used = _read_amounts(request.used, (*model.CONSUMABLES, *model.MEASURED))
        counts = read_counts(request.usage)
        reservation = self._open.find(reservation_id)
        if reservation.has_expired:
            used = correction(charged=reservation.counts, actual=counts)
            counts = counts.plus(reservation.counts.negated())
        elif request.HasField("usage"):
            used = charges_of(counts)
            if counts.unpriced_calls and "usd" in reservation.hold:  # Omitting the cost must not escape a budget.
                used["usd"] = reservation.hold["usd"]
        self._close(reservation_id, used, counts)

    def _expire(self, reservation_id: str) -> None:
        reservation = self._open.by_id[reservation_id]
        if reservation.has_expired or not reservation.labels:
            self._close(reservation_id, reservation.hold, NOTHING)
            return
        self._close(reservation_id, charges_of(reservation.counts), reservation.counts)
        if reservation.labels.task:  # Its worker may only be cut off, or the ledger may have been down.
            late = reservation._replace(expires_ms=self._now_ms + LATE_SETTLEMENT_MS, hold={}, has_expired=True)
            self._open.put(reservation_id, late)

    def _close(self, reservation_id: str, used: Amounts, counts: Counts) -> None:
        """Release a reservation. Add `used` to its accounts, and `counts` to the history."""
        reservation = self._open.remove(reservation_id)
        charged_usd = used.get("usd", 0)
        if charged_usd != counts.cost_usd:
            counts = counts._replace(cost_usd=charged_usd)
        if charged_usd or (reservation.labels and any(counts)):
            self._record(reservation, counts)
        for subject in reservation.subjects:
            account = self._accounts[subject]
            account.release(reservation.hold)
            account.charge(used)
        self._changed.update(reservation.subjects)

    def _record(self, reservation: Reservation, counts: Counts) -> None:
        """Add `counts` to the history. A reservation that is no model call has no task and no model there."""
        labels = reservation.labels
        if labels is None:
            users = [subject.name for subject in reservation.subjects if subject.scope == "user"]
            labels = Labels(day=self._day, user=users[0] if users else "", task="", model="")
        self.history.add(labels, counts)


def _required(reservation: Reservation, spend: Amounts) -> Amounts:
    """Return what must fit the limits for a reservation to open.

    Only a model call's prompt must fit. Otherwise the end of a budget, and all of a small one, would be unusable.
    It still holds room for its reply, so that no further call starts beside one that may overdraw.
    """
    prompt = charges_of(reservation.counts) if reservation.labels else {}
    required = dict(spend)
    for resource, held in reservation.hold.items():
        if resource not in MARGINS.values():
            required[resource] = spend.get(resource, 0) + min(held, prompt.get(resource, held))
    if reservation.counts.unpriced_calls:
        required.setdefault("usd", 0)  # Its reply may name a price, so an overdrawn budget in money must stop it.
    return required


def _slice(accounts: Sequence[Account], *, wanted: Amounts, spend: Amounts) -> Amounts:
    """Return the amounts that a client may lease: `wanted`, capped at SLICE_SHARE of what is left after `spend`."""
    granted = {}
    for resource, amount in wanted.items():
        left = min(account.available(resource) for account in accounts) - spend.get(resource, 0)
        granted[resource] = math.floor(max(0, min(amount, SLICE_SHARE * left)))
    return granted


def _refuse_unpriced(accounts: Iterable[Account], model_name: str) -> None:
    """Raise QuotaTooSmall if an operator's limit in money applies, because a call without a price would escape it."""
    for account in accounts:
        for name in account.limits:
            is_built_in = name == model.USD_PER_DAY and has_built_in_budget(account.limits)
            if is_built_in or not name.startswith("usd_"):
                continue
            what = f"the price of model {model_name!r} is unknown" if model_name else "the call has no price"
            raise QuotaTooSmall(
                f"{name} of {account.subject} is {format_amount(account.limits[name])}, but {what}; "
                "add it as [[llm.prices]] in cluster.toml, or pass cost_usd to `reserve`"
            )


def _read_amounts(amounts: Amounts, resources: Sequence[str]) -> dict[str, float]:
    copied = {name: amounts[name] for name in amounts}  # Each access to a protobuf map converts its key and value.
    model.check_amounts(copied, resources)
    return {name: rounded(name, amount) for name, amount in copied.items()}
