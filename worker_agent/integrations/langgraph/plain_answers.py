"""Keep a text from counting as a yes, when it answers an `interrupt()` that declares no type. No I/O.

`order = interrupt("Order number?")` and `if interrupt("Pay?"):` make the same call, and every string but the empty one
is true. So such a call returns a `PlainAnswer`, which is a string that is never true.

A checkpoint would turn it into an ordinary string, so it must not reach the graph's state. `to_store` replaces it: with
its text in a field that is declared as text. Any other field gets False for a reason, and rejects a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum, auto
from types import NoneType
from typing import Annotated, Any, NoReturn, get_args, get_origin

from langgraph.errors import GraphBubbleUp
from langgraph.types import Send
from pydantic import BaseModel


class MessageStage(Enum):
    """How far a run has got with the message that it offers to a plain question. See plain_questions.py."""

    OFFERED = auto()
    """The graph is on its way to the question."""
    DELIVERED = auto()
    """`interrupt()` has returned the message."""
    TAKEN = auto()
    """A step has started since, or a node has finished."""
    REJECTED = auto()
    """The run has ended with `NotAnAnswer`."""


class NotAnAnswer(GraphBubbleUp):
    """Ends a run whose waiting node cannot take the user's message as its answer. See plain_questions.py.

    LangGraph neither retries the node, nor stores its writes, nor calls its error handler.
    """


class PlainAnswer(str):
    """A text that a chat's user has given to an `interrupt()` without a `response_schema`."""

    __slots__ = ()


class DenialReason(PlainAnswer):
    """The reason that a client has sent with a denial. It is false, so `if interrupt("Pay?"):` does not pay."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return False


class MessageAnswer(PlainAnswer):
    """A message of the user. It is neither true nor false.

    `if answer:` could ask whether the user has agreed, or whether they have written anything. Each truth value would be
    wrong for one of these.
    """

    reject: Callable[[], NoReturn]
    """Raises the exception for a node that needs a truth value."""

    def __bool__(self) -> bool:
        self.reject()

    def __deepcopy__(self, _: object) -> MessageAnswer:
        return self  # The default would copy `reject`, and with it the whole run.


def to_store(value: Any, *, declared: Any) -> Any:
    """Return a node's write to a field of the state, with each `PlainAnswer` in it replaced.

    Args:
        value: What the node writes.
        declared: The field's type annotation.

    Raises:
        Exception: Whatever `MessageAnswer.reject` raises, if the value holds a message and the field is not for texts.
    """
    if not list(_answers_in(value)):
        return value
    is_for_texts = _item_types(declared) == {str}

    def convert(answer: PlainAnswer) -> object:
        if is_for_texts:
            return str(answer)
        if isinstance(answer, MessageAnswer):
            answer.reject()
        return False

    stored = _replace(value, convert)
    for answer in _answers_in(stored):  # It is inside an object, which cannot be rebuilt.
        if isinstance(answer, MessageAnswer):
            answer.reject()
    return stored


def _item_types(declared: Any) -> set[Any]:
    """Return the types of the single values that an annotation allows, such as {str} for `list[str] | None`."""
    origin = get_origin(declared)
    arguments = get_args(declared)
    if not arguments:
        return {declared} - {NoneType, ...}
    if origin is Annotated:
        return _item_types(arguments[0])
    if isinstance(origin, type) and issubclass(origin, Mapping):
        return _item_types(arguments[-1])
    return {each for argument in arguments for each in _item_types(argument)}


def _replace(value: Any, convert: Callable[[PlainAnswer], object]) -> Any:
    if isinstance(value, PlainAnswer):
        return convert(value)
    if type(value) in (list, tuple):
        return type(value)(_replace(each, convert) for each in value)
    if type(value) is dict:
        return {key: _replace(each, convert) for key, each in value.items()}
    return value


def _answers_in(value: Any) -> Iterator[PlainAnswer]:
    """Yield the answers in the kinds of values that a checkpoint can hold."""
    match value:
        case PlainAnswer():
            yield value
        case list() | tuple() | set() | frozenset():
            for each in value:
                yield from _answers_in(each)
        case Mapping():
            yield from _answers_in(list(value.values()))
        case Send():
            yield from _answers_in(value.arg)
        case BaseModel():
            yield from _answers_in(dict(value))
        case _ if is_dataclass(value):
            yield from _answers_in([getattr(value, each.name, None) for each in fields(value)])
