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
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType, NoneType
from typing import Any, NamedTuple

from coordinator.features.tasks.json_budget import OverBudget, limited
from coordinator.features.tasks.payloads import to_plain
from worker_agent.runtime.replay.records import Role

_ENCODER = json.JSONEncoder(sort_keys=True)
_MODEL_MODULES = re.compile(r"(openai|anthropic)\.resources\..*(completions|responses|embeddings|messages\.messages)")
"""A step whose function is one of these clients' methods is a model call, like one of `ctx.llm`."""
_LOCAL_MARK = "<"
"""The qualified name of a lambda or a local function contains this, as in "handler.<locals>.send"."""
FUNCTION_INPUT = "its function"
"""How `differing_inputs` names a step's function, or the source of a closure."""
VARIABLES_INPUT = "its variables"
"""The key in `CallRecord.inputs` of `Variables.fingerprint`. It is compared only after a conflict on a state key,
because a deployment may change such a variable harmlessly, as with a prompt or an API key."""
_CARRIERS = (FunctionType, MethodType, partial)
"""The callables that can bring values into a step without being passed them; see `_variables_of`."""
_VARIABLE_ITEMS_MAX = 100_000
"""A larger variable, such as a search index, counts only with its type. Every step would have to convert it."""
_FUNCTION = "()"
"""The key of a step's function in `CallIdentity.inputs`."""
_POSITIONS = [f"#{number}" for number in range(1, 13)]
"""The keys of its positional arguments. Later ones get no fingerprint, so that an entry stays small."""
_KEYWORDS_MAX = 12
_KEYWORD_CHARS_MAX = 30
PATH_STAND_IN = "/workspace-5f0c7e1ab94d"
"""Replaces the path of the workspace in digests and recorded results, because it differs in every attempt."""

current_paths: ContextVar[Sequence[str]] = ContextVar("workspace_paths", default=())
"""The paths that the workspace has had in the current attempt."""


class RecordsItsReads:
    """The base of the contexts. What a step reads through one is in the journal, so it has nothing else to compare."""


class ModelRequest(NamedTuple):
    """The digests of a request of `ctx.llm`, which let it match an entry after an edit. See model_calls.py."""

    conversation: str
    """Its messages other than system messages, its `response_format`, and `is_shown`."""
    system: str
    options: str
    """All the rest, such as the model and the tools."""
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
    """Its signature has the names of the positional arguments."""
    callables: Sequence[object] = ()
    """That function and those among its arguments, for `read_variables`."""
    has_uncompared_input: bool = False
    """Whether that function or an argument may hold a value that neither the digest nor `read_variables` sees."""
    request: ModelRequest | None = None
    """Set for a call of `ctx.llm`."""


class Variables(NamedTuple):
    """What a step gets besides its JSON arguments."""

    fingerprint: str
    has_uncompared_input: bool
    """Whether the step has an input, apart from globals, that neither its digest nor this fingerprint covers."""


def digest(value: object) -> str:
    """Return a hash of a JSON value that ignores the order of keys."""
    return hashlib.blake2b(without_paths(_ENCODER.encode(value)).encode(), digest_size=16).hexdigest()


def fingerprint(value: object) -> str:
    """Return a short hash of a JSON value, for `CallIdentity.inputs`. Two collide once in 16 million times."""
    return digest(value)[:6]


def differing_inputs(recorded: Mapping[str, str], identity: CallIdentity) -> tuple[str, ...]:
    """Return the names of the inputs that a call has changed, added or left out, compared with a recorded one."""
    keys = [key for key in {**identity.inputs, **recorded} if identity.inputs.get(key) != recorded.get(key)]
    if VARIABLES_INPUT in keys:
        keys.remove(VARIABLES_INPUT)
    names = {_FUNCTION: FUNCTION_INPUT} | _positional_names(identity.function)
    # An argument that is now passed by keyword has two keys, and one name.
    return tuple(dict.fromkeys(names.get(key, key) for key in keys))


def _positional_names(function: Callable[..., Any] | None) -> dict[str, str]:
    """Return the names of a function's positional parameters, by their keys in `CallIdentity.inputs`."""
    if function is None:
        return {}
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # Some built-in functions have no signature.
        return {}
    names = [each.name for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    return dict(zip(_POSITIONS, names, strict=False))


def without_paths(text: str) -> str:
    """Return JSON text with `PATH_STAND_IN` in place of the paths of the current attempt's workspace."""
    for path in current_paths.get():
        text = text.replace(path, PATH_STAND_IN)
    return text


def identify(name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallIdentity:
    """Return the identity of a call of `ctx.step`."""
    while isinstance(function, partial):
        args = (*function.args, *args)
        kwargs = {**function.keywords, **kwargs}
        function = function.func
    if isinstance(function, FunctionType) and _LOCAL_MARK in function.__qualname__:
        # Its defaults are inputs too, as in `lambda order=order: ...`.
        args = (*args, *(function.__defaults__ or ()))
        kwargs = {**(function.__kwdefaults__ or {}), **kwargs}

    inputs = _Inputs()
    positional = list(map(inputs.describe, args))
    keywords = {key: inputs.describe(value) for key, value in kwargs.items()}
    module = getattr(function, "__module__", None) or ""
    function_name = _name(function)
    fingerprints = {_FUNCTION: fingerprint(function_name)}
    fingerprints.update(zip(_POSITIONS, map(fingerprint, positional), strict=False))
    for key in sorted(keywords)[:_KEYWORDS_MAX]:
        fingerprints[key[:_KEYWORD_CHARS_MAX]] = fingerprint(keywords[key])
    hides_inputs = _hides_inputs(function)
    is_uncompared_function = hides_inputs and not isinstance(function, _CARRIERS)
    return CallIdentity(
        name=name,
        digest=digest([name, function_name, positional, keywords]),
        is_opaque=hides_inputs or inputs.is_opaque,
        role="model" if _MODEL_MODULES.fullmatch(module) else "effect",
        is_constant=inputs.is_constant,
        inputs=fingerprints,
        function=function,
        callables=(function, *inputs.callables),
        has_uncompared_input=is_uncompared_function or inputs.has_uncompared,
    )


def read_variables(identity: CallIdentity) -> Variables:
    """Return the variables of a step's callables, including those of the callables among the variables."""
    found = list(identity.callables)
    variables = _Inputs()
    described = []
    for each in found:  # The list grows meanwhile.
        for value in _variables_of(each):
            if not isinstance(value, _CARRIERS):
                described.append(variables.describe_variable(value))
            elif value not in found:
                found.append(value)
    has_nested_callables = bool(variables.callables)  # As in a list. Their own variables have not been read.
    has_uncompared_input = identity.has_uncompared_input or variables.has_uncompared or has_nested_callables
    return Variables(fingerprint(described), has_uncompared_input)


def _variables_of(function: object) -> list[object]:
    """Return the variables of a closure. Those of a method are its object and name, and of a `partial` its parts."""
    if isinstance(function, MethodType):
        return [function.__self__, _name(function)]
    if isinstance(function, partial):
        return [function.func, *function.args, *function.keywords.values()]
    if not isinstance(function, FunctionType):
        return []
    # A decorator's variables, such as a rate limiter's, are its own business.
    undecorated = inspect.unwrap(function)
    values = []
    for cell in getattr(undecorated, "__closure__", None) or ():
        with suppress(ValueError):  # The variable has no value yet.
            values.append(cell.cell_contents)
    return values


class _Inputs:
    """Describes a call's arguments as JSON, and notes what `CallIdentity` has to say about them."""

    is_opaque = False
    is_constant = True
    callables: tuple[object, ...] = ()
    has_uncompared = False

    def describe(self, value: Any) -> Any:
        """Return a value's type and content, or only its type if it has no form in JSON."""
        kind = type(value)
        if kind in (str, bool, NoneType) or (kind is int and value.bit_length() < 64):
            return kind.__name__, value
        self.is_constant = False
        try:
            return kind.__name__, to_plain(value, converts_keys=True, unknown=self._describe_opaque)
        except (ValueError, TypeError, RecursionError):
            return self._describe_opaque(value)

    def describe_variable(self, value: object) -> Any:
        """Like `describe`, for a value that the author has not passed to us. Nothing about it may fail the step."""
        try:
            with limited(_VARIABLE_ITEMS_MAX):
                return self.describe(value)
        except (Exception, OverBudget):
            return self._describe_opaque(value)

    def _describe_opaque(self, value: object) -> str:
        self.is_opaque = True
        if isinstance(value, _CARRIERS):
            self.callables += (value,)
        elif not isinstance(value, RecordsItsReads | ModuleType):
            self.has_uncompared = True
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
