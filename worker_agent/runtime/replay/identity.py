"""Decide which calls are the same call in another attempt."""

from __future__ import annotations

import ast
import hashlib
import inspect
import json
import linecache
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from types import CodeType, FunctionType, ModuleType, NoneType
from typing import Any, NamedTuple

from coordinator.features.tasks.payloads import to_plain
from worker_agent.runtime.replay.journal import Role

_ENCODER = json.JSONEncoder(sort_keys=True)
_MODEL_MODULES = re.compile(r"(openai|anthropic)\.resources\..*(completions|responses|embeddings|messages\.messages)")
"""A step whose function is one of these clients' methods is a model call, like one of `ctx.llm`."""
_SCALARS = (str, int, bool, NoneType)
PATH_STAND_IN = "/workspace-5f0c7e1ab94d"
"""Replaces the path of the workspace in digests and recorded results, because it differs in every attempt."""

current_paths: ContextVar[Sequence[str]] = ContextVar("workspace_paths", default=())


class CallIdentity(NamedTuple):
    """What identifies a call, except for its enclosing step and its position among equal calls."""

    name: str
    digest: str
    """A hash of the name and of all inputs that can be inspected."""
    is_opaque: bool = False
    """Whether it has inputs that the digest cannot cover, such as a closure's. Only call order tells such calls
    apart."""
    role: Role = "effect"
    is_constant: bool = False
    """Whether the inputs in the digest are immutable."""


def digest(value: object) -> str:
    """Return a hash of a JSON value that ignores the order of keys."""
    return hashlib.blake2b(without_paths(_ENCODER.encode(value)).encode(), digest_size=16).hexdigest()


def without_paths(text: str) -> str:
    """Return JSON text with `PATH_STAND_IN` in place of the paths of the current attempt's workspace."""
    for path in current_paths.get():
        text = text.replace(path, PATH_STAND_IN)
    return text


def identify(name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallIdentity:
    """Return the identity of a call of `ctx.step`."""
    while isinstance(function, partial):
        args, kwargs = (*function.args, *args), {**function.keywords, **kwargs}
        function = function.func
    is_opaque, is_constant = _hides_inputs(function), True
    if isinstance(function, FunctionType) and "<" in function.__qualname__:  # As in `lambda order=order: ...`.
        args, kwargs = (*args, *(function.__defaults__ or ())), {**(function.__kwdefaults__ or {}), **kwargs}

    def hide(value: object) -> str:
        nonlocal is_opaque
        is_opaque = True
        return _name(value)

    def show(value: object) -> Any:
        nonlocal is_constant
        if (kind := type(value)) in _SCALARS and (kind is not int or value.bit_length() < 64):  # type: ignore[attr-defined]
            return kind.__name__, value
        is_constant = False
        try:
            return type(value).__name__, to_plain(value, converts_keys=True, unknown=hide)
        except (ValueError, TypeError, RecursionError):
            return hide(value)

    inputs = [name, _name(function), [*map(show, args)], dict(zip(kwargs, map(show, kwargs.values()), strict=True))]
    is_model = _MODEL_MODULES.fullmatch(getattr(function, "__module__", None) or "")
    return CallIdentity(name, digest(inputs), is_opaque, "model" if is_model else "effect", is_constant)


def _name(value: Any) -> str:
    """Name a function or a value's type. A lambda or local function is told from its neighbours by its source."""
    if not isinstance(value, FunctionType):
        return str((value if inspect.isroutine(value) or isinstance(value, type) else type(value)).__name__)
    inner = inspect.unwrap(value) if hasattr(value, "__wrapped__") else value
    is_local = isinstance(inner, FunctionType) and "<" in inner.__qualname__
    return value.__name__ + _source(inner.__code__, inner.__code__.co_filename) if is_local else value.__name__


@lru_cache(4096)
def _source(code: CodeType, path: str) -> str:
    """Return a digest of a function's source without comments, docstring and layout, or "" if it has no file."""
    linecache.checkcache(path)
    nodes = _functions("".join(linecache.getlines(path))).get((code.co_name, code.co_firstlineno))
    if not nodes:
        return ""
    places = [(line, column) for line, _, column, _ in code.co_positions() if line and column]

    def fit(node: Any) -> tuple[int, int, int]:
        """Tell lambdas on one line apart. Of nested ones that fit equally, the inner one begins later."""
        start, end = (node.body.lineno, node.body.col_offset), (node.body.end_lineno, node.body.end_col_offset)
        return sum(start <= each < end for each in places), *start

    node = max(nodes, key=fit) if code.co_name == "<lambda>" else nodes[0]
    body = node.body[bool(ast.get_docstring(node)) :] if isinstance(node.body, list) else [node.body]
    return digest([ast.unparse(each) for each in (*node.args.defaults, *body)])


@lru_cache(16)
def _functions(text: str) -> dict[tuple[str, int], list[Any]]:
    found: dict[tuple[str, int], list[Any]] = {}
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Lambda):
                found.setdefault(("<lambda>", node.lineno), []).append(node)
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                found[node.name, min(each.lineno for each in (node, *node.decorator_list))] = [node]
    return found


def _hides_inputs(function: Callable[..., Any]) -> bool:
    if isinstance(function, FunctionType):
        return bool(function.__closure__ or function.__name__ == "<lambda>")
    if inspect.isbuiltin(function):
        return not isinstance(function.__self__, ModuleType | None)
    return not isinstance(function, type)
