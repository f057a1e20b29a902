"""Derive a task's argument validation and JSON schemas from its function's type hints."""

from __future__ import annotations

import contextlib
import inspect
import json
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import pydantic
from pydantic.fields import FieldInfo

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.apps.threads.model import CALLER_MESSAGES
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import InvalidArguments, InvalidRequest
from coordinator.fleet.tasks.functions import Declaration, declare
from coordinator.fleet.tasks.json_budget import OverBudget, current_json_budget
from coordinator.fleet.tasks.nesting import TOO_DEEP, is_too_deep
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS, find_unset, mark_unset, with_unset
from coordinator.fleet.tasks.unset_spacing import read_spacing
from worker_agent.common.argument_cost import is_cheap
from worker_agent.runtime.values.ambiguity import (
    check_round_trip,
    find_ambiguity,
    forbid_unknown_fields,
    has_classes,
    nodes,
)
from worker_agent.runtime.values.field_changes import UNKNOWN_FIELD_ERRORS, UnknownFields
from worker_agent.runtime.values.json_schemas import ArgumentSchemas, ValueSchemas
from worker_agent.runtime.values.payloads import decoder, encode, task_result_decoder
from worker_agent.sdk.context import BlockingContext, Context

PROBLEMS_MAX = 20
_CONFIG = pydantic.ConfigDict(extra="forbid", val_json_bytes="base64", ser_json_bytes="base64")


def _is_predictable(schema: Any) -> bool:
    """Return False if a short string can be costly in a way that the JSON Schema does not show."""
    if type(schema) in (list, tuple):
        return all(map(_is_predictable, schema))
    if type(schema) is not dict:
        return True
    backtracks = isinstance(schema.get("pattern"), re.Pattern) or schema.get("regex_engine") == "python-re"
    expands_exponent = schema.get("type") == "decimal" and "multiple_of" in schema
    parts = [part for key, part in schema.items() if key != "default" or schema.get("type") != "default"]
    return not backtracks and not expands_exponent and _is_predictable(parts)


def _without_errors(hint: Any) -> Any:
    """Remove the exceptions from a union. A batch handler returns them, but no caller gets one as a result."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint]
    results = [each for each in members if not (isinstance(each, type) and issubclass(each, BaseException))]
    return reduce(operator.or_, results or [Any])


def _names_of(parameter: str, hint: Any) -> str | pydantic.AliasChoices:
    """Return a parameter's name, with the aliases in its annotation."""
    alias = FieldInfo.from_annotation(hint).validation_alias
    return pydantic.AliasChoices(parameter, *getattr(alias, "choices", [alias])) if alias else parameter


def _allow_caller_messages(model: type[pydantic.BaseModel], schema: dict[str, Any]) -> type[pydantic.BaseModel]:
    """Add `CALLER_MESSAGES` to a schema, and return a model that accepts it too.

    It is not among the schema's properties, because forms and listings show those as the task's parameters.
    """
    schema["patternProperties"] = {f"^{re.escape(CALLER_MESSAGES)}$": {"type": "array"}}
    field = pydantic.Field(None, alias=CALLER_MESSAGES)
    return pydantic.create_model(model.__name__, __base__=model, caller_messages=(Any, field))


def _allow_unset_fields(model: type[pydantic.BaseModel]) -> type[pydantic.BaseModel]:
    """Return a model that accepts `UNSET_FIELDS` too. No schema has that key, because the owner's check skips it."""
    field = pydantic.Field(None, alias=UNSET_FIELDS)
    return pydantic.create_model(model.__name__, __base__=model, unset_fields=(Any, field))


def _check_arguments(name: str, schema: str, decode: Callable[[str], Any], arguments: Mapping[str, Any]) -> None:
    def restore() -> Any:
        text = to_json(arguments)
        if is_too_deep(text):
            raise InvalidArguments(f"invalid arguments for {name}: {TOO_DEEP}")
        if current_json_budget.get() and not is_cheap(schema, text):  # A validator cannot be stopped once it runs.
            raise OverBudget
        return decode(text)

    sent = {f"argument_{key}": value for key, value in arguments.items()}
    try:
        check_round_trip(sent, restore)
    except ValueError as error:
        raise InvalidArguments(f"invalid arguments for {name}: {error}") from None


class Handler:
    """A function registered as a task. In a batch handler, each parameter and the result have one item per task."""

    def __init__(
        self,
        function: Callable[..., Any],
        definition: TaskDefinition,
        batch_size: int = 0,
        batch_wait_s: float = 0,
        *,
        guard: Callable[..., Any] | None = None,
    ) -> None:
        """Inspect the function and complete `definition`. Raises TypeError if it cannot be a handler."""
        self.function = function
        self.definition = definition
        self.guard = guard
        self.batch_size = batch_size
        """0 unless this is a batch handler."""
        self.batch_wait_s = batch_wait_s
        original = inspect.unwrap(function)
        self._is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(original)
        if inspect.isgeneratorfunction(original) or inspect.isasyncgenfunction(original):
            raise TypeError(f"task {definition.name!r} is a generator; stream values with ctx.emit instead")
        hints = get_type_hints(function, include_extras=True)
        if batch_size:
            hints = {name: self._item_type(name, hint) for name, hint in hints.items()}
        self.context_parameter = ""
        self.parameters: list[str] = []
        """Names of the task's arguments."""
        self.required: list[str] = []
        """Those without a default."""
        fields: dict[str, Any] = {}
        for name, parameter in inspect.signature(function).parameters.items():
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                raise TypeError(f"task {definition.name!r} cannot take {parameter}; use named parameters")
            if name == "ctx" or hints.get(name) in (Context, BlockingContext):
                self.context_parameter = name
                continue
            if isinstance(parameter.default, FieldInfo):
                raise TypeError(f"task {definition.name!r}: declare {name} as Annotated[TYPE, Field(...)]")
            self.parameters.append(name)
            default: Any = parameter.default
            if default is parameter.empty:
                self.required.append(name)
                default = ...
            # The alias allows names that pydantic reserves, such as "schema" and "json".
            hint = hints.get(name, Any)
            field = pydantic.Field(default, alias=name, validation_alias=_names_of(name, hint))
            fields[f"argument_{name}"] = (hint, field)
        try:
            model = pydantic.create_model(definition.name, __config__=_CONFIG, **fields)
            schema = model.model_json_schema(schema_generator=ArgumentSchemas)
            if definition.chat and "messages" not in self.parameters:
                model = _allow_caller_messages(model, schema)
            definition.arguments_schema = json.dumps(schema)
            self._decode = decoder(_allow_unset_fields(model), forbid_unknown_fields)
            self._is_predictable = _is_predictable(model.__pydantic_core_schema__)
        except pydantic.PydanticUserError as error:
            reason = error.message.partition(". ")[0]
            raise TypeError(f"task {definition.name!r} has a parameter with no JSON form: {reason}") from None
        if problem := find_ambiguity(model.__pydantic_core_schema__):
            raise TypeError(f"task {definition.name!r} has a parameter in which {problem}")
        returned = _without_errors(hints.get("return", Any)) if batch_size else hints.get("return", Any)
        self.returns_nothing = returned is type(None)
        self._returns_objects = self._returns_times = self._restores_keys = False
        with contextlib.suppress(pydantic.PydanticUserError):  # Callers by name do not need the result's type.
            result = pydantic.TypeAdapter(returned)
            self._returns_objects = has_classes(result.core_schema)
            self._returns_times = any(each["type"] in ("datetime", "time") for each in nodes(result.core_schema))
            keys = {each["keys_schema"]["type"] for each in nodes(result.core_schema) if "keys_schema" in each}
            self._restores_keys = bool(keys - {"str"}) and "any" not in keys
            definition.result_schema = json.dumps(
                result.json_schema(mode="serialization", schema_generator=ValueSchemas)
            )
        if definition.chat and not {"message", "messages"} & set(self.parameters):
            raise TypeError(f"chat task {definition.name!r} needs a parameter `message: str` or `messages: list[dict]`")
        definition.description = inspect.getdoc(function) or ""
        self._result_decoder = partial(task_result_decoder, definition.name, returned)
        # Not a method, which would keep the function alive in the weak dictionary of declarations.
        check = partial(_check_arguments, definition.name, definition.arguments_schema, self._decode)
        # A costly pattern must not run in the caller's process, which other users may share.
        is_checked = self._is_predictable and "$defs" in json.loads(definition.arguments_schema)
        declare(function, definition.name, Declaration(self._result_decoder, check if is_checked else lambda _: None))

    def is_cheap(self, arguments: str) -> bool:
        """Return whether `decode` is certain to be quick, apart from the app's own validators."""
        return self._is_predictable and is_cheap(self.definition.arguments_schema, arguments or "{}")

    def decode(self, arguments: str) -> dict[str, Any]:
        """Convert a task's JSON arguments to keyword arguments. Raises InvalidArguments."""
        try:
            values = self._decode(arguments or "{}")
        except pydantic.ValidationError as error:
            errors = error.errors(include_url=False, include_input=False)[:PROBLEMS_MAX]
            problems = (f"{'.'.join(map(str, each['loc'])) or 'arguments'}: {each['msg']}" for each in errors)
            message = f"invalid arguments for {self.definition.name}: {'; '.join(problems)}"
            unknown = [each["loc"] for each in errors if each["type"] in UNKNOWN_FIELD_ERRORS]
            if any(place[0] in self.parameters for place in unknown):
                message += f"; {UnknownFields.ADVICE}"
            cause = UnknownFields({str(place[-1]) for place in unknown}) if unknown else None
            raise InvalidArguments(message) from cause
        keywords = {name: getattr(values, f"argument_{name}") for name in self.parameters}
        # They are spaced if they hold the result of a pipeline's stage that ran on 0.2.0.
        unset = values.unset_fields or read_spacing(arguments)
        return dict(mark_unset(keywords, unset, json.loads(arguments))) if unset else keywords

    def encode_result(self, result: object, *, cluster_version: int = CLUSTER_VERSION) -> str:
        """Return a result as JSON, with its unset fields in the form of a cluster version.

        Raises:
            InvalidRequest: It has no JSON form, or a typed call would silently get another class.
        """
        text = encode(result, "the result", converts_keys=self._restores_keys, is_typed=self._returns_times)
        try:
            if self._returns_objects:
                check_round_trip(result, lambda: self._result_decoder()(text))
        except ValueError as error:
            raise InvalidRequest(f"cannot return the result of {self.definition.name}: {error}") from None
        return with_unset(text, find_unset(result), cluster_version)

    def bind(self, context: Context, arguments: dict[str, Any]) -> dict[str, Any]:
        """Add the context to decoded arguments, if the function takes it."""
        bound = dict(arguments)
        if self.context_parameter:
            bound[self.context_parameter] = context if self._is_async else BlockingContext(context)
        return bound

    def _item_type(self, name: str, hint: Any) -> Any:
        if (get_origin(hint) or hint) not in (list, Sequence):
            raise TypeError(f"batch task {self.definition.name!r}: annotate {name} as a list with one item per task")
        return next(iter(get_args(hint)), Any)
