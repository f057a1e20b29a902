"""Store an exception as JSON, and raise it again in another process.

The invariant: the same `except` clauses catch the restored exception, and it has the same message. No constructor runs
and nothing is imported, so restoring it has no effect.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from typing import Any

from pydantic_core import PydanticCustomError, ValidationError

from coordinator.features.tasks.json_budget import OverBudget, limited
from coordinator.features.tasks.payloads import to_json

PART_CHARS_MAX = 8_000
PARTS_MAX = 32
"""Limits the attributes of an exception, and the members of a group and its subgroups together."""
_REPLAYED = "_is_replayed"
"""The attribute that marks a restored exception. Its value is the name of the step that failed, or ""."""
_RESTARTS = "_restarts_step"


def store_failure(error: BaseException) -> str:
    """Return an exception's class and message, and those of its arguments and attributes that are small, plain JSON."""
    return json.dumps(_describe(error, PARTS_MAX), ensure_ascii=False)


def restore_failure(text: str, step_name: str = "") -> Exception | None:
    """Return a stored exception, as its nearest base class if its own is gone. Return None for a cancellation."""
    error = _restore(json.loads(text))
    if error:
        vars(error)[_REPLAYED] = step_name
    return error


def is_replayed(error: BaseException) -> bool:
    """Return whether an exception comes from the journal, so that no retry can change it."""
    return _REPLAYED in vars(error)


def mark_restart(error: BaseException) -> None:
    """Note that an exception has ended a step that may have had effects, which a retry would repeat."""
    vars(error)[_RESTARTS] = True


def restarts_step(error: BaseException) -> bool:
    """Return whether `mark_restart` was called for an exception."""
    return _RESTARTS in vars(error)


def explain_replayed(error: BaseException) -> None:
    """Add a note to an error that ends the attempt, if it comes from a failure that no retry can change."""
    for cause in _with_causes(error):
        step_name = vars(cause).get(_REPLAYED)
        if step_name:
            error.add_note(
                f"(step {step_name!r} was not tried again, because a later step has already acted on its failure; "
                "to retry it, give it retries, or do the cleanup inside that step)"
            )
            return


def _with_causes(error: BaseException) -> list[BaseException]:
    """Return an exception and all that it is linked to, nearest first."""
    found = [error]
    for each in found:  # The list grows meanwhile.
        linked = [each.__cause__, each.__context__]
        if isinstance(each, BaseExceptionGroup):
            linked += each.exceptions
        found += [cause for cause in linked if cause is not None and cause not in found]
    return found


def _describe(error: BaseException, parts_max: int) -> dict[str, Any]:
    message = _message(error)
    fields = {
        "type": type(error).__name__,
        "message": message,
        "classes": [_class_name(each) for each in type(error).__mro__ if issubclass(each, Exception)],
        "args": list(error.args) if _is_plain(list(error.args)) else [message],
        "attributes": _plain_attributes(error, parts_max),
    }
    if isinstance(error, ValidationError):
        fields["title"] = error.title
        fields["errors"] = [_plain_detail(each) for each in error.errors()[:parts_max]]
    if isinstance(error, BaseExceptionGroup):
        members = error.exceptions[: max(1, parts_max)]
        fields["members"] = [_describe(each, parts_max // len(members)) for each in members]
    return fields


def _plain_attributes(error: BaseException, count_max: int) -> dict[str, Any]:
    attributes = {name: value for name, value in vars(error).items() if name not in (_REPLAYED, _RESTARTS)}
    if isinstance(error, OSError):
        for name in ("errno", "strerror", "filename"):  # These are not in `vars`.
            if getattr(error, name):
                attributes[name] = getattr(error, name)
    plain = [(name, value) for name, value in attributes.items() if _is_plain([name, value])]
    return dict(plain[:count_max])


def _plain_detail(detail: Mapping[str, Any]) -> dict[str, Any]:
    """Return one error of a ValidationError as JSON. Its "loc" is a tuple, which `_validation_detail` restores."""
    return {
        name: value if name == "loc" or _is_plain(value) else str(value)[:PART_CHARS_MAX]
        for name, value in detail.items()
    }


def _restore(fields: dict[str, Any]) -> Exception | None:
    if "errors" in fields:  # A ValidationError has its own constructor, and cannot be subclassed.
        details: list[Any] = [_validation_detail(**each) for each in fields["errors"]]
        return ValidationError.from_exception_data(fields["title"], details)
    args = fields["args"]
    if "members" in fields:
        # A group adds " (2 sub-exceptions)" to its message itself.
        group_message = fields["message"].rpartition(" (")[0]
        args = [group_message, [_restore(each) for each in fields["members"]]]
    loaded_classes = _exception_classes()
    for name in fields["classes"]:
        # If the class is gone, or refuses what was stored, try its base class.
        with contextlib.suppress(KeyError, TypeError, ValueError, AttributeError):
            kind = loaded_classes[name]
            error = _create(kind, args, fields["attributes"])
            if _message(error) == fields["message"]:
                return error
            # Its __str__ needs something that was not stored, so give it a subclass with the recorded message.
            members = {"__str__": lambda _: fields["message"], "__module__": __name__}
            return _create(type(fields["type"], (kind,), members), args, fields["attributes"])
    return None


def _validation_detail(**error: Any) -> dict[str, Any]:
    """Keep a built-in error type where possible, so that the message, which a prompt may quote, stays the same."""
    detail = {"type": error["type"], "loc": tuple(error["loc"]), "input": error["input"]}
    context = error.get("ctx", {})
    is_built_in = "url" in error
    if not is_built_in or not isinstance(context, dict):
        detail["type"] = PydanticCustomError(error["type"], error["msg"])
    elif context:
        detail["ctx"] = context
    return detail


def _create(kind: type[Exception], args: list[Any], attributes: dict[str, Any]) -> Exception:
    error = kind.__new__(kind, *args)
    error.args = tuple(args)
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


def _exception_classes() -> dict[str, type[Exception]]:
    """Return the loaded classes by name. Unlike a lookup in the module, this finds those defined in a function."""
    classes = [Exception]
    for kind in classes:  # The list grows meanwhile.
        classes.extend(kind.__subclasses__())
    return {_class_name(kind): kind for kind in classes}


def _class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _message(error: BaseException) -> str:
    try:
        return str(error)[:PART_CHARS_MAX].encode(errors="replace").decode()
    except Exception:
        return ""


def _is_plain(value: object) -> bool:
    """Return whether a value is small, and comes back from JSON unchanged."""
    try:
        with limited(PART_CHARS_MAX):
            text = to_json(value)
        # `to_json` also takes other mappings, such as HTTP headers, which `store_failure` could not encode.
        return len(text) <= PART_CHARS_MAX and bool(json.loads(json.dumps(value)) == value)
    except (TypeError, ValueError, OverBudget):
        return False
