"""An operator's correction of wrong charges: `clusterctl quota reset`. No I/O.

A reset states the whole balance of an account, so that no forgotten counter keeps refusing, and so that it can be
repeated. The cluster's balance includes every user's, so it moves with a user's. An instance's balance includes the
same charges again, so its reset changes nothing else: the cluster would be credited twice.
"""

from __future__ import annotations

import math

from coordinator.api.v1.quota_pb2 import QuotaCorrection, ResetQuotaBalanceRequest
from coordinator.common.model import check_key
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.quotas.model import BALANCE_SCOPES, BUDGETS, GAUGES, SINGLE_SCOPES, check_amounts, check_choice
from coordinator.fleet.quotas.policy import CLUSTER, Amounts, Subject
from worker_agent.tasks.quotas.account import Account
from worker_agent.tasks.quotas.history import NOTHING
from worker_agent.tasks.quotas.reservations import Reservation


def check_reset(request: ResetQuotaBalanceRequest) -> None:
    """Raise InvalidRequest unless a request names one account, and valid amounts."""
    check_choice("scope", request.scope, BALANCE_SCOPES)
    if request.scope not in SINGLE_SCOPES:
        check_key(request.name, request.scope)
    elif request.name:
        raise InvalidRequest(
            f"scope {request.scope} takes no name, got {request.name[:64]!r}; write amounts as BUDGET=AMOUNT"
        )
    check_amounts(request.amounts, BUDGETS, "budget")


def subjects_of_reset(subject: Subject) -> list[Subject]:
    """Return the accounts that the reset of a subject changes. Its own is the first."""
    if subject.scope in ("user", "no-user"):
        return [subject, CLUSTER]
    if subject.scope == "instance":
        return [subject, Subject("unreserved", subject.name)]
    return [subject]


def set_balance(account: Account, amounts: Amounts) -> list[QuotaCorrection]:
    """Replace what an account has been charged, and return the changes."""
    before = account.charged
    account.charged = {name: amount for name, amount in amounts.items() if amount > 0}
    changes = []
    for name in sorted({*before, *account.charged}):
        correction = QuotaCorrection(
            scope=account.subject.scope,
            name=account.subject.name,
            counter=name,
            before=before.get(name, 0),
            after=account.charged.get(name, 0),
        )
        if correction.before != correction.after:
            changes.append(correction)
    return changes


def balance_after(cluster: Account, of_user: list[QuotaCorrection]) -> Amounts:
    """Return the cluster's balance with the corrections of one user's.

    Rates drain at different speeds, so a user's share of one is unknown. They start again, which allows one burst.
    """
    balance = dict(cluster.charged)
    for each in of_user:
        total = balance.get(each.counter, 0)
        # An operator has then stated the cluster's total already. Subtracting would erase the others' real spending.
        is_left_out_of_total = each.before > total and not math.isclose(each.before, total)
        if not is_left_out_of_total:
            balance[each.counter] = total - each.before + each.after
    return {name: amount for name, amount in balance.items() if not name.endswith("_burst")}


def has_pending_charge(reservation: Reservation) -> bool:
    """Return whether a reservation holds a part of a budget, or would be charged if it expired."""
    if reservation.has_expired:
        return False
    return any(reservation.counts) or any(name not in GAUGES for name in reservation.hold)


def without_pending_charge(reservation: Reservation) -> Reservation:
    """Return a reservation that costs nothing unless its holder renews or settles it, as a real call does."""
    gauges = {name: amount for name, amount in reservation.hold.items() if name in GAUGES}
    return reservation._replace(hold=gauges, counts=NOTHING)
