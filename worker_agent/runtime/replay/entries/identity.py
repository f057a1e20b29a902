"""Decide which calls are the same call in another attempt.

The invariant: a digest depends only on a call's name, function and arguments, and never on the process or on the layout
of the code. Digests are stored in paths, so changing how they are computed pauses every task that is under way.
"""

from __future__ import annotations

import ast
import hashlib
import inspect
import json
import linecache
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextvars import ContextVar
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType, NoneType
from typing import Any, NamedTuple

from coordinator.fleet.tasks.entry_details import Role
from coordinator.fleet.tasks.json_budget import OverBudget, limited
from coordinator.fleet.tasks.model_fields import has_fields
from coordinator.fleet.tasks.payloads import to_plain
from coordinator.fleet.tasks.unset_fields import ModelDict
from worker_agent.runtime.values.default_fields import find_default_fields

_ENCODER = json.JSONEncoder(sort_keys=True)
_MODEL_MODULES = re.compile(r"(openai|anthropic)\.resources\..*(completions|responses|embeddings|messages\.messages)")
"""Matches the modules of the `openai` and `anthropic` methods that call a model.

A step whose function is such a method counts as a model call, like a call of `ctx.llm`.
"""
_LOCAL_MARK = "<"
"""The qualified name of a lambda or a local function contains this, as in "handler.<locals>.send"."""
FUNCTION_INPUT = "its function"
"""How `differing_inputs` names a step's function, or the source of a closure."""
OBJECT_INPUT = "its object"
DECLARED_INPUT = "its declared inputs"
"""The name of `Step.inputs` in `CallIdentity.inputs` and in messages. `OBJECT_INPUT` names a method's `self`."""
OPTIONAL_INPUTS = "?"
"""The key in `CallIdentity.inputs` that lists the inputs which an older entry may lack (operations/added_inputs.py)."""
_OBJECT_ITEMS_MAX = 100_000
"""The maximum number of items in a method's `self` for it to count as an input of the step.

A larger object, such as a search index, is ignored, because every step would have to convert it.
"""
_FUNCTION = "()"
"""The key of a step's function in `CallIdentity.inputs`."""
_POSITIONS = [f"#{number}" for number in range(1, 13)]
"""The keys of a step's first 12 positional arguments in `CallIdentity.inputs`.

Later arguments get no fingerprint, so that an entry stays small.
"""
_KEYWORDS_MAX = 12
_KEYWORD_CHARS_MAX = 30
PATH_STAND_IN = "/workspace-5f0c7e1ab94d"
"""Replaces the path of the workspace in digests and recorded results, because it differs in every attempt."""
NOT_DECLARED: Any = ...
"""The sentinel that means that `Step.inputs` was not given. None cannot serve, because it is a valid input."""

current_paths: ContextVar[Sequence[str]] = ContextVar("workspace_paths", default=())
"""The local directories in which the current attempt has opened the workspace, JSON-escaped."""


class ModelRequest(NamedTuple):
    """The digests of a request of `ctx.llm`, which let it match an edited one (operations/model_calls.py)."""

    conversation: str
    """The digest of the non-system messages, the `response_format`, and whether the reply is streamed (`is_shown`)."""
    system: str
    options: str
    """The digest of the request's other fields, such as the model and the tools."""
    is_shown: bool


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
    inputs: Mapping[str, str] = {}
    """The `fingerprint` of each input, by its name. They only serve to say which input has changed."""
    function: Callable[..., Any] | None = None
    """The step's function. Its signature supplies the names of positional arguments for messages."""
    digest_without: Callable[[Collection[str]], str] | None = None
    """Computes the call's digest without the named optional inputs, or None if the call has no optional inputs.

    See operations/added_inputs.py.
    """
    request: ModelRequest | None = None
    """The digests of the model request for a call of `ctx.llm`, and None for other calls."""
    fits_format: Callable[[str], bool] | None = None
    """For a call of `ctx.llm`, tells whether a journal entry's value is a valid reply for its `response_format`."""


def digest(value: object) -> str:
    """Return a hash of a JSON value that ignores the order of keys."""
    return hashlib.blake2b(without_paths(_ENCODER.encode(value)).encode(), digest_size=16).hexdigest()


def fingerprint(value: object) -> str:
    """Return a short hash of a JSON value, for `CallIdentity.inputs`. Two collide once in 16 million times."""
    return digest(value)[:6]


def differing_inputs(recorded: Mapping[str, str], identity: CallIdentity) -> tuple[str, ...]:
    """Return the names of the inputs that a call has changed, added or left out, compared with a recorded one."""
    keys = [key for key in {**identity.inputs, **recorded} if identity.inputs.get(key) != recorded.get(key)]
    if OPTIONAL_INPUTS in keys:
        keys.remove(OPTIONAL_INPUTS)
    names = {_FUNCTION: FUNCTION_INPUT} | _positional_names(identity.function)
    # An argument that is now passed by keyword has two keys, and one name.
    return tuple(dict.fromkeys(names.get(key, key) for key in keys))


def _positional_names(function: Callable[..., Any] | None) -> dict[str, str]:
    """Return the names of a function's positional parameters, by their keys in `CallIdentity.inputs`."""
    if function is None:
        return {}
    try:
        parameters = inspect.signature(function).parameters.values()
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return {}
    names = [each.name for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    return dict(zip(_POSITIONS, names, strict=False))


def without_paths(text: str) -> str:
    """Return JSON text with `PATH_STAND_IN` in place of the paths of the current attempt's workspace."""
    for path in current_paths.get():
        text = text.replace(path, PATH_STAND_IN)
    return text


def identify(
    name: str,
    function: Callable[..., Any],
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    declared: object = NOT_DECLARED,
    omitted: Collection[str] = (),
) -> CallIdentity:
    """Return the identity of a call of `ctx.step`.

    Args:
        declared: `Step.inputs`. They take the place of a method's object.
        omitted: The optional inputs to leave out.
    """
    identify_again = partial(identify, name, function, args, kwargs, declared=declared)
    while isinstance(function, partial):
        args = (*function.args, *args)
        kwargs = {**function.keywords, **kwargs}
        function = function.func
    if isinstance(function, FunctionType) and _LOCAL_MARK in function.__qualname__:
        # Its defaults are inputs too, as in `lambda order=order: ...`.
        args = (*args, *(function.__defaults__ or ()))
        kwargs = {**(function.__kwdefaults__ or {}), **kwargs}

    inputs = _Inputs(omitted)
    positional = list(map(inputs.describe, args))
    keywords = {key: inputs.describe(value) for key, value in kwargs.items()}
    module = getattr(function, "__module__", None) or ""
    function_name = _name(function)
    fingerprints = {_FUNCTION: fingerprint(function_name)}
    fingerprints.update(zip(_POSITIONS, map(fingerprint, positional), strict=False))
    for key in sorted(keywords)[:_KEYWORDS_MAX]:
        fingerprints[key[:_KEYWORD_CHARS_MAX]] = fingerprint(keywords[key])
    parts = [name, function_name, positional, keywords]

    for key, value in _implicit_inputs(function, declared).items():
        if key not in omitted:
            described = inputs.describe(value)
            parts.append(described)
            fingerprints[key] = fingerprint(described)
            inputs.optional.add(key)
    if inputs.optional:
        fingerprints[OPTIONAL_INPUTS] = json.dumps(sorted(inputs.optional))

    def digest_without(added: Collection[str]) -> str:
        return identify_again(omitted=added).digest

    return CallIdentity(
        name=name,
        digest=digest(parts),
        is_opaque=_hides_inputs(function) or inputs.is_opaque,
        role="model" if _MODEL_MODULES.fullmatch(module) else "effect",
        is_constant=inputs.is_constant,
        inputs=fingerprints,
        function=function,
        digest_without=digest_without if inputs.optional else None,
    )


def _implicit_inputs(function: Callable[..., Any], declared: object) -> dict[str, object]:
    """Return what a step gets besides its arguments, by its key in `CallIdentity.inputs`."""
    if declared is not NOT_DECLARED:
        return {DECLARED_INPUT: declared}
    if isinstance(function, FunctionType):
        return {}
    owner = function.__self__ if isinstance(function, MethodType) else function
    return {OBJECT_INPUT: owner} if _is_data(owner) else {}


def _is_data(value: object) -> bool:
    """Return whether an object is a dataclass or a model that holds nothing but data.

    The frameworks' agents and clients are dataclasses and models too, with counters and random ids that no replay
    would repeat. They also hold functions, connections or private attributes.
    """
    if not has_fields(value) or getattr(value, "__pydantic_private__", None):
        return False
    try:
        with limited(_OBJECT_ITEMS_MAX):
            to_plain(value, converts_keys=True)
    except Exception, OverBudget:  # The author has not passed it to us, so nothing about it may fail the step.
        return False
    return True


class _Inputs:
    """Converts a call's arguments to JSON for hashing, and tracks whether any is opaque, mutable or optional."""

    def __init__(self, omitted: Collection[str]) -> None:
        self.is_opaque = False
        self.is_constant = True
        self.optional: set[str] = set()
        self._omitted = omitted

    def describe(self, value: Any) -> Any:
        """Return a value's type and content, or only its type if it has no form in JSON."""
        kind = type(value)
        if kind in (str, bool, NoneType) or (kind is int and value.bit_length() < 64):
            return kind.__name__, value
        self.is_constant = False
        try:
            plain = to_plain(value, converts_keys=True, unknown=self._describe_opaque)
        except ValueError, TypeError, RecursionError:
            return self._describe_opaque(value)
        for field in find_default_fields(value, plain):
            self.optional.add(field.name)
            if field.name in self._omitted:
                del field.holder[field.key]
        return (dict if kind is ModelDict else kind).__name__, plain

    def _describe_opaque(self, value: object) -> str:
        self.is_opaque = True
        return _name(value)


def _hides_inputs(function: Callable[..., Any]) -> bool:
    """Return whether a callable may have inputs besides its arguments: a closure's variables, or a method's object."""
    if isinstance(function, FunctionType):
        return bool(function.__closure__ or function.__name__ == "<lambda>")
    if inspect.isbuiltin(function):
        return not isinstance(function.__self__, ModuleType | None)
    return not isinstance(function, type)


def _name(value: Any) -> str:
    """Name a function or a value's type. A lambda or local function is told from its neighbours by its source."""
    if not isinstance(value, FunctionType):
        has_name = inspect.isroutine(value) or isinstance(value, type)
        return str(value.__name__ if has_name else type(value).__name__)
    inner = inspect.unwrap(value) if hasattr(value, "__wrapped__") else value
    if isinstance(inner, FunctionType) and _LOCAL_MARK in inner.__qualname__:
        return value.__name__ + _source_digest(inner.__code__, inner.__code__.co_filename)
    return value.__name__


@lru_cache(4096)
def _source_digest(code: CodeType, path: str) -> str:
    """Return a digest of a function's source without comments, docstring and layout, or "" if it has no file.

    `path` is part of the cache's key, because code objects of different files can be equal.
    """
    linecache.checkcache(path)
    definitions = _definitions("".join(linecache.getlines(path)))
    candidates = definitions.get((code.co_name, code.co_firstlineno))
    if not candidates:
        return ""
    if code.co_name == "<lambda>":
        node = _find_lambda(code, candidates)
        body = [node.body]
    else:
        node = candidates[0]
        body = node.body[1:] if ast.get_docstring(node) else node.body
    return digest([ast.unparse(each) for each in (*node.args.defaults, *body)])


def _find_lambda(code: CodeType, candidates: list[Any]) -> Any:
    """Return, of the lambdas on one line, the one whose body covers most of the code's positions."""
    positions = [(line, column) for line, _, column, _ in code.co_positions() if line and column]

    def fit(node: Any) -> tuple[int, tuple[int, int]]:
        start = (node.body.lineno, node.body.col_offset)
        end = (node.body.end_lineno, node.body.end_col_offset)
        covered = sum(start <= each < end for each in positions)
        return covered, start  # Of nested lambdas that fit equally, the inner one begins later.

    return max(candidates, key=fit)


@lru_cache(16)
def _definitions(source: str) -> dict[tuple[str, int], list[Any]]:
    """Return the syntax trees of a file's functions and lambdas, by their `co_name` and `co_firstlineno`."""
    try:
        tree = ast.parse(source)
    except SyntaxError:
        return {}
    found: dict[tuple[str, int], list[Any]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Lambda):
            found.setdefault(("<lambda>", node.lineno), []).append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            first_line = min(each.lineno for each in (node, *node.decorator_list))
            found[node.name, first_line] = [node]
    return found
