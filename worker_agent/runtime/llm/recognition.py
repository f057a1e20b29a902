"""Tell model calls from other HTTP requests, and find their keys.

An operator may refuse calls that cannot be metered, so a path that other services have too is not enough.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from typing import Any

from worker_agent.runtime.llm.formats import OPERATIONS, gemini_as_chat
from worker_agent.runtime.llm.reading import MALFORMED

_METERED = re.compile(f"(?:/openai/deployments/(?P<model>[^/]+))?/(?P<api>{'|'.join(OPERATIONS)})/?$")
_BEDROCK = re.compile(r"/model/(?P<model>.+)/(?P<api>invoke(?:-with-[a-z]+-stream)?|converse(?:-stream)?)$")
_GOOGLE = re.compile(
    r"/(?:models|tunedModels|endpoints)/(?!count-tokens:)(?P<model>[^/]+):"
    r"(?P<api>\w*(?:generateContent|embedContent|predict)\w*)$",
    re.IGNORECASE,
)
_UNMETERED = re.compile(
    r"/(?P<api>batches|videos|realtime|live|fine_tuning|runs?|sessions|decisions|invocations|dreams|interactions"
    r"|batchPredictionJobs|async-invoke|model-invocation-job)(?!.*/(?:cancel|hangup|reject|pause|archive)$)(?:/|$)"
)
"""Matches the URL paths of provider APIs that run a model but cannot be metered, such as batches.

Paths that stop such work do not match, so they are always allowed.
"""
_HOSTS = re.compile(
    r"(?:^|[.-])(?:api\.(?:openai|anthropic)|(?:openai|services\.ai)\.azure|bedrock[\w.-]+\.amazonaws"
    r"|(?:aiplatform|generativelanguage)\.googleapis)\.com(?::\d+)?$"
)
_CLIENTS = re.compile(r"\w*(?:OpenAI|Anthropic)\w*/Python")
_KEY_HEADERS = ("authorization", "x-api-key", "api-key", "x-goog-api-key")
_SECRET_CHARS_MIN = 17
"""The minimum length of an environment credential to redact from errors. A shorter one may be an ordinary word."""
_AWS_KEY = re.compile(r"Credential=(\w+)/")


def meterable(request: Any) -> tuple[str, dict[str, Any]] | None:
    """Return the key in OPERATIONS and the fields of a POST request, if the meter can read it."""
    path = request.url.path
    found = _METERED.search(path) or _BEDROCK.search(path) or _GOOGLE.search(path)
    body = _fields(request) if found else None
    if not found or body is None:
        return None
    api = found["api"]
    named: dict[str, Any] = {"model": found["model"]} if found["model"] else {}  # What the path says.
    if api in OPERATIONS:
        is_sdk = "x-stainless-lang" in request.headers  # The generator of both clients, and of many others.
        is_model_call = named or "model" in body or (is_sdk and api != "messages")
        return (api, named | body) if is_model_call else None
    named["stream"] = "stream" in api
    if "anthropic_version" in body:
        return "messages", body | named
    if api == "generateContent" or (api == "streamGenerateContent" and request.url.params.get("alt") == "sse"):
        with suppress(*MALFORMED):
            return "chat/completions", gemini_as_chat(body) | named
    return None


def billed_api(host: str, path: str, user_agent: str = "") -> str:
    """Return the name of the model API that a POST request calls, or ""."""
    if not _is_provider(host, user_agent):
        return "chat/completions" if path.endswith("/chat/completions") else ""
    found = None if "/threads/" in path else _METERED.search(path)
    found = found or _BEDROCK.search(path) or _GOOGLE.search(path) or _UNMETERED.search(path)
    return found["api"] if found else ""


def keys_of(request: Any) -> frozenset[str]:
    """Return the credentials of an HTTP request. Of an AWS signature, that is the id of its access key."""
    values = [request.url.params.get("key"), *map(request.headers.get, _KEY_HEADERS)]
    return frozenset(_key_in(value) for value in values if value)


def is_signed_for_aws(request: Any) -> bool:
    """Return whether an HTTP request has an AWS signature, which covers its body and its time."""
    return bool(request.headers.get("authorization", "").startswith("AWS4-"))


def _key_in(header: str) -> str:
    aws = _AWS_KEY.search(header)
    return aws[1] if aws else header.split(" ")[-1]  # After a scheme such as "Bearer".


def environment_keys() -> set[str]:
    """Return the credentials that the operator has put in the environment."""
    return {os.environ.get(name, "") for name in os.environ if name.endswith(("_KEY", "_KEY_ID", "_TOKEN", "_BEDROCK"))}


def environment_secrets() -> set[str]:
    """Return the credentials in the environment that must be redacted from a provider's error message."""
    return {key for key in environment_keys() if len(key) >= _SECRET_CHARS_MIN}


def _is_provider(host: str, user_agent: str) -> bool:
    return bool(_HOSTS.search(host) or _CLIENTS.match(user_agent))


def _fields(request: Any) -> dict[str, Any] | None:
    """Return the fields of a JSON body or a form, without files."""
    parts = getattr(request.stream, "fields", None)
    if parts is not None:
        fields = {part.name: part.value for part in parts if isinstance(getattr(part, "value", None), str)}
        if fields.get("n", "").isdecimal():
            fields["n"] = int(fields["n"])
        return fields | {"stream": None}  # A form's values are text, and "false" would count as true.
    try:
        body = json.loads(request.content)
    except ValueError, RuntimeError:  # The second is for a body that is a stream.
        return None
    return body if isinstance(body, dict) else None
