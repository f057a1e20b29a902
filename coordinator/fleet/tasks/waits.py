"""The limits of waits and signals, which the SDK, the client and the owner all check. No I/O."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Collection, Iterable, Sequence

from coordinator.api.v1.task_pb2 import TaskSignal, WakeCondition
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge, TooManySignals
from coordinator.common.model.keys import check_key
from coordinator.common.model.options import DAY_S
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import find_unset

WAIT_S_MAX = 366 * DAY_S
SIGNAL_BYTES_MAX = 64 << 10
UNSET_BYTES_MAX = 2 * SIGNAL_BYTES_MAX
"""The limit for the list of a value's unset fields. It repeats their keys, and adds the indexes in lists."""
SIGNALS_MAX = 100
SIGNALS_BYTES_MAX = 256 << 10
"""The maximum total size of the values of a task's pending signals, which are stored in the task's row."""
WAITS_MAX = 1000
"""The most signal names that a handler can wait for at once. A handler that waits for more child tasks than this stays
in memory."""
SENDERS_MAX = 20
CONDITION_BYTES_MAX = 1 << 20

USER = "user"
"""The sender name for signals sent with a token of the task's user. A wait that accepts it accepts any sender."""
_NAME = re.compile(r"\w[\w.:@-]{0,127}")
_SENDER = re.compile(r"[a-z]{1,20}/[\w.:@-]{1,100}")


def check_duration(seconds: object, what: str) -> float:
    """Return a duration in seconds. Raises InvalidRequest unless it is a number from 0 to a year."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds <= WAIT_S_MAX:
        raise InvalidRequest(f"{what} is {seconds!r:.100}; use 0 to {WAIT_S_MAX} seconds (366 days)")
    return float(seconds)


def check_signal_name(name: object) -> None:
    """Raise InvalidRequest unless a name is safe in a URL and a terminal."""
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise InvalidRequest(f"invalid signal name {name!r:.150}; use 1 to 128 letters, digits and . _ - : @")


def sender_rules(names: Iterable[str], senders: str | Sequence[str] | None) -> list[str]:
    """Return a "SIGNAL SENDER" string per name and sender, for `WakeCondition.senders`. Raises InvalidRequest."""
    if senders is None:
        return []
    if not (listed := [senders] if isinstance(senders, str) else list(senders)) or len(listed) > SENDERS_MAX:
        raise InvalidRequest(f"the wait lists {len(listed)} senders; list 1 to {SENDERS_MAX}")
    for each in listed:
        if each != USER and not (isinstance(each, str) and _SENDER.fullmatch(each)):
            raise InvalidRequest(f'invalid sender {each!r:.150}; use "user", or a name such as "token/finance"')
    return [f"{name} {each}" for name in names for each in listed]


def admits(names: Collection[str], rules: Collection[str], name: str, sender: str) -> bool:
    """Return whether a wait accepts a signal's name and sender. Without `sender_rules`, any sender but USER passes."""
    if name not in names:
        return False
    return admits_sender(listed_senders(rules, name), sender)


def listed_senders(rules: Iterable[str], name: str) -> list[str]:
    """Return the senders that `sender_rules` has listed for a signal."""
    return [rule[len(name) + 1 :] for rule in rules if rule.startswith(f"{name} ")]


def admits_sender(listed: Collection[str], sender: str) -> bool:
    """Return whether a wait that lists these senders, or none, accepts a sender."""
    return sender in listed or USER in listed or (not listed and sender != USER)


def is_awaited(wait: WakeCondition, signal: TaskSignal) -> bool:
    """Return whether a wait accepts a signal's name and sender."""
    return admits(wait.signals, wait.senders, signal.name, signal.sender)


def set_sender(signal: TaskSignal, sender: str) -> None:
    """Set a signal's sender.

    A user's signal also gets a different id. Otherwise a user who guessed another sender's idempotency key could make
    that sender's signal look like a duplicate. So does each sender's answer, or anybody who repeated an approval would
    be acknowledged and audited as an approver.
    """
    signal.sender = sender
    if sender == USER:
        signal.id = hashlib.blake2b(signal.id.encode(), person=b"user", digest_size=12).hexdigest()
    elif signal.answers:
        signal.id = hashlib.blake2b(f"{signal.id} {sender}".encode(), digest_size=12).hexdigest()


def new_signal(name: str, value: object, idempotency_key: str = "") -> TaskSignal:
    """Encode a signal. Raises InvalidRequest."""
    try:
        text = to_json(value)
    except ValueError as error:
        raise InvalidRequest(f"cannot encode the value of signal {name!r:.150} as JSON: {error}") from None
    check_signal_name(name)
    key = check_key(secrets.token_hex(12) if idempotency_key == "" else idempotency_key, "idempotency key")
    signal = TaskSignal(id=hashlib.blake2b(b"%s %s" % (name.encode(), key), digest_size=12).hexdigest(), name=name)
    signal.value = text
    unset = find_unset(value)
    if unset:
        signal.unset_fields = to_json(unset)
    _check_size(signal)
    return signal


def new_answer(name: str, value: object, question_id: str) -> TaskSignal:
    """Return a signal that answers a question or an approval request. Raises InvalidRequest.

    The task's owner refuses the signal unless that question is still open.
    """
    signal = new_signal(name, value, question_id)
    # Only the same value is a repeat. Another one must be refused, and not acknowledged as a duplicate.
    signal.id = hashlib.blake2b(f"{signal.id} {signal.value}".encode(), digest_size=12).hexdigest()
    signal.answers = question_id
    return signal


def parse_value(text: str | bytes) -> object:
    """Decode a signal's value from JSON. Raises InvalidRequest."""
    if len(text) > SIGNAL_BYTES_MAX:
        raise PayloadTooLarge(f"the signal's value exceeds {SIGNAL_BYTES_MAX} bytes; store it elsewhere and send a key")
    if not text:  # A request that has lost its body must not approve anything.
        raise InvalidRequest("the signal has no value; send true, false or other JSON")
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        advice = "send true for a yes and false for a no, and put a string in double quotes"
        raise InvalidRequest(f"the signal's value is not valid JSON ({error}); {advice}") from None


def check_signal(signal: TaskSignal) -> None:
    """Raise InvalidRequest unless `new_signal` could have made a signal."""
    check_signal_form(signal)
    try:
        to_json(json.loads(signal.value))
        json.loads(signal.unset_fields or "{}")
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the value of signal {signal.name!r} is not valid JSON: {error}") from None


def check_signal_form(signal: TaskSignal) -> None:
    """Like `check_signal`, but without parsing the value."""
    check_signal_name(signal.name)
    _check_size(signal)
    if "\n" in signal.unset_fields:
        raise InvalidRequest(f"the unset fields of signal {signal.name!r} have a line break; send compact JSON")
    if not re.fullmatch("[0-9a-f]{24}", signal.id):
        raise InvalidRequest(f"invalid signal id {signal.id[:100]!r}; use 24 hexadecimal digits")


def check_room(task_id: str, pending: Sequence[TaskSignal], signal: TaskSignal, wait: WakeCondition) -> None:
    """Raise TooManySignals if a task cannot buffer another signal.

    Signals from the task's user and from all other senders are counted separately. The limits are doubled for the first
    signal of a name that the task is waiting for, so that a buffer full of other signals cannot block it.
    """
    pending = [each for each in pending if (each.sender == USER) == (signal.sender == USER)]
    size_bytes = sum(len(each.value.encode()) + len(each.unset_fields.encode()) for each in (*pending, signal))
    is_first = not any(each.name == signal.name and is_awaited(wait, each) for each in pending)
    factor = 2 if is_first and is_awaited(wait, signal) else 1
    if len(pending) >= factor * SIGNALS_MAX or size_bytes > factor * SIGNALS_BYTES_MAX:
        raise TooManySignals(
            f"task {task_id} has {len(pending)} signals that it has not taken yet, and can hold {SIGNALS_MAX} or "
            f"{SIGNALS_BYTES_MAX} bytes; try again when it has called ctx.wait_for"
        )


def _check_size(signal: TaskSignal) -> None:
    if len(signal.unset_fields.encode()) > UNSET_BYTES_MAX:
        raise PayloadTooLarge(
            f"the unset fields of signal {signal.name!r} take over {UNSET_BYTES_MAX} bytes; "
            "store its value in the user's state and send its key"
        )
    if (size := len(signal.value.encode())) > SIGNAL_BYTES_MAX:
        raise PayloadTooLarge(
            f"the value of signal {signal.name!r} has {size} bytes, over the limit of {SIGNAL_BYTES_MAX}; "
            "store it in the user's state and send its key"
        )
