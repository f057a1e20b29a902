"""Store an exception as JSON, and raise it again in another process.

The invariant: the same `except` clauses catch the restored exception, and it has the same message. Its constructor does
not run and nothing is imported, so restoring it has no effect.

A handler gets such a copy in the first attempt too, so that it cannot come to rely on anything that a replay lacks.
"""

from __future__ import annotations

import contextlib
import json
import traceback
from collections.abc import Mapping
from functools import partial
from types import MemberDescriptorType
from typing import Any, NoReturn

from pydantic_core import PydanticCustomError, ValidationError

from coordinator.fleet.tasks.json_budget import OverBudget, limited
from coordinator.fleet.tasks.payloads import to_json, to_plain
from worker_agent.runtime.values import http_errors
from worker_agent.runtime.values.payloads import ANY_TYPE
from worker_agent.runtime.values.shapes import Packed
from worker_agent.runtime.values.stored_classes import class_name

PART_CHARS_MAX = 8_000
PARTS_MAX = 32
"""The maximum number of stored attributes of an exception, and of stored members of a group and its subgroups."""
_REPLAYED = "_is_replayed"
"""The attribute that marks a restored exception. Its value is the name of the step that failed, or ""."""
_RESTARTS = "_restarts_step"
_FINAL = "_is_final"
_ORIGINAL = "_original_error"
"""The name of the attribute in which a copy from `copy_failure` holds the original exception."""
_NOT_STORED = (_REPLAYED, _RESTARTS, _FINAL, _ORIGINAL)
_CONTROL_FLOW = "langgraph.errors:GraphBubbleUp"
"""The name of the base class of LangGraph's interrupts and commands, which `copy_failure` does not copy.

Our own control-flow exceptions need no such rule, because they do not derive from `Exception`.
"""

_Classes = Mapping[str, type[Exception]]


def store_failure(error: BaseException) -> str:
    """Encode an exception as JSON: its classes, its message, and those arguments and attributes that are small data."""
    fields = _describe(error, PARTS_MAX, classes={})
    if is_final(error):
        fields["is_final"] = True
    return json.dumps(fields, ensure_ascii=False)


def restore_failure(text: str, step_name: str = "") -> Exception | None:
    """Return a stored exception, as its nearest base class if its own is gone. Return None for a cancellation."""
    fields = json.loads(text)
    error = _restore(fields, _exception_classes())
    if error is not None:
        _mark_replayed(error, step_name)
        if fields.get("is_final"):
            mark_final(error)
    return error


def _mark_replayed(error: BaseException, step_name: str) -> None:
    vars(error)[_REPLAYED] = step_name
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            _mark_replayed(member, step_name)


def copy_failure(error: Exception) -> Exception:
    """Return what a replay would raise in place of an exception, or the exception itself if it needs no copy."""
    is_copy = is_replayed(error) or _ORIGINAL in vars(error)
    if is_copy or _CONTROL_FLOW in map(class_name, type(error).__mro__):
        return error
    classes: dict[str, type[Exception]] = {}
    text = json.dumps(_describe(error, PARTS_MAX, classes))
    copy = _restore(json.loads(text), classes)
    assert copy is not None
    _link(copy, error)
    return copy


def raise_copy(error: Exception) -> NoReturn:
    """Raise `copy_failure(error)`, with the original's traceback. The copy has no cause, because a replay has none."""
    copy = copy_failure(error)
    if copy is error:
        raise error
    try:
        raise copy.with_traceback(error.__traceback__)
    finally:
        copy.__context__ = _context_for_logs(copy, error)  # Only now, because `raise` sets it too.


def _context_for_logs(copy: Exception, original: Exception) -> BaseException | None:
    """Return the `__context__` for a copy: the original if its traceback shows more, or else the original's cause."""
    has_members = isinstance(original, BaseExceptionGroup)  # Their copies have no tracebacks.
    reads_differently = traceback.format_exception_only(copy) != traceback.format_exception_only(original)
    if has_members or reads_differently:
        return original
    return original.__cause__ if original.__suppress_context__ else original.__context__


def _link(copy: BaseException, original: BaseException) -> None:
    vars(copy)[_ORIGINAL] = original
    if isinstance(copy, BaseExceptionGroup) and isinstance(original, BaseExceptionGroup):
        # `except*` puts the members into new groups.
        for member, original_member in zip(copy.exceptions, original.exceptions, strict=False):
            _link(member, original_member)


def original_of(error: BaseException) -> BaseException:
    """Return the exception from which `copy_failure` has made this one, or else this one."""
    original: BaseException = vars(error).get(_ORIGINAL, error)
    return original


def is_replayed(error: BaseException) -> bool:
    """Return whether an exception comes from the journal, so that no retry can change it."""
    return _REPLAYED in vars(error)


def mark_restart(error: BaseException) -> None:
    """Note that an exception has ended a step that may have had effects, which a retry would repeat."""
    vars(error)[_RESTARTS] = True


def restarts_step(error: BaseException) -> bool:
    """Return whether an exception has ended a step whose effects a retry could repeat, as set by `mark_restart`."""
    return _RESTARTS in vars(error)


def mark_final(error: BaseException) -> None:
    """Note that an exception comes from an agent's framework, which would not run the failed code again."""
    vars(error)[_FINAL] = True


def is_final(error: BaseException) -> bool:
    """Return whether `mark_final` has marked an exception, or the original of a copy."""
    return _FINAL in vars(error) or _FINAL in vars(original_of(error))


def has_final_cause(error: BaseException) -> bool:
    """Return whether an exception is final, holds one that is, or was raised while such a one was being handled."""
    return any(map(is_final, _with_causes(error)))


def explain_replayed(error: BaseException) -> None:
    """Add a note to an error that ends the attempt, if it comes from a failure that no retry can change."""
    for cause in _with_causes(error):
        step_name = vars(cause).get(_REPLAYED)
        if step_name and not is_final(cause):
            error.add_note(
                f"(step {step_name!r} was not tried again, because a later step has already acted on its failure; "
                "to retry it, give it retries, or do the cleanup inside that step)"
            )
            return


def _with_causes(error: BaseException) -> list[BaseException]:
    """Return an exception and, recursively, its causes, contexts and group members, nearest first."""
    found = [error]
    for each in found:  # The list grows meanwhile.
        linked = [each.__cause__, each.__context__]
        if isinstance(each, BaseExceptionGroup):
            linked += each.exceptions
        found += [cause for cause in linked if cause is not None and cause not in found]
    return found


def _describe(error: BaseException, parts_max: int, classes: dict[str, type[Exception]]) -> dict[str, Any]:
    """Return an exception as JSON, and add the classes that this names to `classes`."""
    message = _message(error)
    own_classes = {class_name(each): each for each in type(error).__mro__ if issubclass(each, Exception)}
    classes.update(own_classes)
    fields: dict[str, Any] = {
        "type": type(error).__name__,
        "message": message,
        "classes": list(own_classes),
        "args": [message],
        "attributes": {},
    }
    inner_parts_max = parts_max // 8  # This ends a cycle of exceptions, and keeps the entry small.
    pack = partial(_pack, message=message, parts_max=inner_parts_max, classes=classes)
    if _is_plain(list(error.args)):
        fields["args"] = list(error.args)
    elif len(error.args) <= parts_max:
        packed_args = [pack(each) for each in error.args]
        if all(packed_args):
            fields["packed_args"] = packed_args
    for name, value in list(_attributes(error).items())[:parts_max]:
        if _is_plain([name, value]):
            fields["attributes"][name] = value
            continue
        packed = pack(value)
        if packed:
            fields.setdefault("packed_attributes", {})[name] = packed
    if isinstance(error, ValidationError):
        fields["title"] = error.title
        fields["errors"] = [_plain_detail(each) for each in error.errors()[:parts_max]]
    if isinstance(error, BaseExceptionGroup):
        members = error.exceptions[: max(1, parts_max)]
        fields["members"] = [_describe(each, parts_max // len(members), classes) for each in members]
    return fields


def _attributes(error: BaseException) -> dict[str, Any]:
    attributes = {name: value for name, value in vars(error).items() if name not in _NOT_STORED}
    # Slots and the fields of built-in exceptions, such as `errno`, are not in `vars`.
    for kind in type(error).__mro__:
        if kind in (BaseException, BaseExceptionGroup, AttributeError):  # The last one holds the whole object.
            continue
        for name, member in vars(kind).items():
            if isinstance(member, MemberDescriptorType) and getattr(error, name, None) is not None:
                attributes[name] = getattr(error, name)
    if class_name(type(error)) == "urllib.error:HTTPError":
        attributes["file"] = None  # Without it, looking up any missing attribute raises KeyError.
    return attributes


def _pack(value: Any, *, message: str, parts_max: int, classes: dict[str, type[Exception]]) -> dict[str, Any] | None:
    """Return the stored form of an argument or attribute, or None if it is large or is not data."""
    # An exception may hold any object, and no error about that may take its place.
    with contextlib.suppress(Exception, OverBudget):
        if isinstance(value, Exception):
            return {"error": _describe(value, parts_max, classes)} if parts_max else None
        http_part = http_errors.pack(value, message)
        if http_part:
            return {"http": http_part}
        if type(value) in (str, bytes):  # Such as a program's output, whose start is better than nothing.
            return {"value": Packed(value[:PART_CHARS_MAX]).text()}
        with limited(PART_CHARS_MAX):  # Give up on a large value before it is packed.
            to_plain(value, converts_keys=True, unknown=lambda _: None)
        text = Packed(value).text()
        if len(text) <= PART_CHARS_MAX:
            return {"value": text}
    return None


def _unpack(packed: dict[str, Any], classes: _Classes) -> Any:
    """Decode an exception's argument or attribute from `_pack`. Raises LookupError or ValueError if a class is gone."""
    if "error" in packed:
        return _restore(packed["error"], classes)
    if "http" in packed:
        return http_errors.unpack(packed["http"])
    return ANY_TYPE.decode(packed["value"])


def _plain_detail(detail: Mapping[str, Any]) -> dict[str, Any]:
    """Return one error of a ValidationError as JSON. Its "loc" is a tuple, which `_validation_detail` restores."""
    return {
        name: value if name == "loc" or _is_plain(value) else str(value)[:PART_CHARS_MAX]
        for name, value in detail.items()
    }


def _restore(fields: dict[str, Any], classes: _Classes) -> Exception | None:
    if "errors" in fields:  # A ValidationError has its own constructor, and cannot be subclassed.
        details: list[Any] = [_validation_detail(**each) for each in fields["errors"]]
        return ValidationError.from_exception_data(fields["title"], details)
    args = fields["args"]
    if "packed_args" in fields:
        with contextlib.suppress(LookupError, ValueError):
            args = [_unpack(each, classes) for each in fields["packed_args"]]
    attributes = dict(fields["attributes"])
    for name, packed in fields.get("packed_attributes", {}).items():
        with contextlib.suppress(LookupError, ValueError):
            attributes[name] = _unpack(packed, classes)
    if "members" in fields:
        # A group adds " (2 sub-exceptions)" to its message itself.
        group_message = fields["message"].rpartition(" (")[0]
        args = [group_message, [_restore(each, classes) for each in fields["members"]]]
    for name in fields["classes"]:
        # If the class is gone, or refuses what was stored, try its base class.
        with contextlib.suppress(KeyError, TypeError, ValueError, AttributeError):
            kind = classes[name]
            error = _create(kind, args, attributes)
            if _message(error) == fields["message"]:
                return error
            # Its __str__ needs something that was not stored, so give it a subclass with the recorded message.
            members = {"__str__": lambda _: fields["message"], "__module__": __name__}
            return _create(type(fields["type"], (kind,), members), args, attributes)
    return None


def _validation_detail(**error: Any) -> dict[str, Any]:
    """Convert one stored error of a ValidationError to the form that `from_exception_data` takes.

    A built-in error type is kept where possible, so that the message, which a prompt may quote, stays the same.
    """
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
    for name, value in {"args": tuple(args), **attributes}.items():
        with contextlib.suppress(AttributeError):  # A compiled class may have a field that is read-only.
            BaseException.__setattr__(error, name, value)  # Its own method refuses if the class is frozen.
    return error


def _exception_classes() -> dict[str, type[Exception]]:
    """Return the loaded classes by name. Unlike a lookup in the module, this finds those defined in a function."""
    classes = [Exception]
    for kind in classes:  # The list grows meanwhile.
        classes.extend(kind.__subclasses__())
    return {class_name(kind): kind for kind in classes}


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
        is_equal = len(text) <= PART_CHARS_MAX and bool(json.loads(json.dumps(value)) == value)
        return is_equal and Packed(value).shape is None  # An `IntEnum` equals its number.
    except TypeError, ValueError, OverBudget:
        return False
