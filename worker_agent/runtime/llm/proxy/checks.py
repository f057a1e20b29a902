"""Helpers for validating proxied requests, shared by all APIs. Pure."""

from __future__ import annotations

from typing import Any, NoReturn

from worker_agent.runtime.metering.call import CallRefused

Json = dict[str, Any]

SEND_INLINE = "send the content itself, with images and files as base64"


def objects(value: object, what: str) -> list[Json]:
    """Return `value` if it is a list of JSON objects. Otherwise raise CallRefused, naming it as `what`."""
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise CallRefused(f"{what} must be a list of objects")
    return value


def parts(value: object, what: str) -> list[Json]:
    """Return the parts of some content. Plain text has none. Raises CallRefused."""
    if not value or isinstance(value, str):
        return []
    return objects(value, what)


def refuse(what: str, advice: str) -> NoReturn:
    """Raise CallRefused for something that the provider would accept."""
    raise CallRefused(f"{what} is not allowed through ctx.llm.proxy; {advice}")
