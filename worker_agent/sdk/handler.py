"""Derive a task's argument validation and JSON schemas from its function's type hints."""

from __future__ import annotations

import contextlib
import inspect
import json
import operator
import re
from collections.abc import Callable, Sequence
from functools import partial, reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import pydantic
from pydantic.fields import FieldInfo
from pydantic.json_schema import GenerateJsonSchema

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.common.model.errors import InvalidArguments
from coordinator.features.tasks.functions import (
    declare,
)
from coordinator.features.tasks.payloads import to_plain
from worker_agent.sdk.ambiguity import check_renames, nodes, union_problem
from worker_agent.sdk.argument_cost import is_cheap
from worker_agent.sdk.context import BlockingContext, Context
from worker_agent.sdk.errors import NonDeterministic
from worker_agent.sdk.payloads import decoder, task_result_decoder

PROBLEMS_MAX = 20
_CONFIG = pydantic.ConfigDict(extra="forbid", val_json_bytes="base64", ser_json_bytes="base64")


class _Schemas(GenerateJsonSchema):
    def bytes_schema(self, schema: Any) -> dict[str, Any]:
        return super().bytes_schema(schema) | {"format": "base64"}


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


def _mixes_bytes_and_text(schema: Any) -> bool:
    """Return whether a JSON string can mean either."""
    return any(
        {(each[0] if type(each) is tuple else each)["type"] for each in node["choices"]} >= {"bytes", "str"}
        for node in nodes(schema)
        if node["type"] == "union"
    )


def _without_errors(hint: Any) -> Any:
    """Remove the exceptions from a union. A batch handler returns them, but no caller gets one as a result."""
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else [hint]
    results = [each for each in members if not (isinstance(each, type) and issubclass(each, BaseException))]
    return reduce(operator.or_, results or [Any])


class Handler:
    """A function registered as a task. In a batch handler, each parameter and the result have one item per task."""

    def __init__(
        self, function: Callable[..., Any], definition: TaskDefinition, batch_size: int = 0, batch_wait_s: float = 0
    ) -> None:
        """Inspect the function and complete `definition`. Raises TypeError if it cannot be a handler."""
        self.function = function
        self.definition = definition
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
            fields[f"argument_{name}"] = (hints.get(name, Any), pydantic.Field(default, alias=name))
        try:
            model = pydantic.create_model(definition.name, __config__=_CONFIG, **fields)
            definition.arguments_schema = json.dumps(model.model_json_schema(schema_generator=_Schemas))
            self._decode = decoder(model)
            self._is_predictable = _is_predictable(model.__pydantic_core_schema__)
        except pydantic.PydanticUserError as error:
            reason = error.message.partition(". ")[0]
            raise TypeError(f"task {definition.name!r} has a parameter with no JSON form: {reason}") from None
        models = json.loads(definition.arguments_schema).get("$defs", {})
        self.model_fields = "\n".join(f"{name}.{key}" for name in models for key in models[name].get("properties", ()))
        """The fields of the classes in its parameters, one on each line."""
        if _mixes_bytes_and_text(model.__pydantic_core_schema__):
            raise TypeError(
                f"task {definition.name!r} has a parameter that takes both bytes and str, which look the same in JSON; "
                "use one parameter or field for each"
            )
        if problem := union_problem(model.__pydantic_core_schema__):
            raise TypeError(f"task {definition.name!r} has a parameter in which {problem}")
        returned = _without_errors(hints.get("return", Any)) if batch_size else hints.get("return", Any)
        with contextlib.suppress(pydantic.PydanticUserError):  # The result's schema is only documentation.
            result = pydantic.TypeAdapter(returned)
            definition.result_schema = json.dumps(result.json_schema(mode="serialization", schema_generator=_Schemas))
        if definition.chat and not {"message", "messages"} & set(self.parameters):
            raise TypeError(f"chat task {definition.name!r} needs a parameter `message: str` or `messages: list[dict]`")
        definition.description = inspect.getdoc(function) or ""
        declare(function, definition.name, partial(task_result_decoder, definition.name, returned))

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
            raise InvalidArguments(f"invalid arguments for {self.definition.name}: {'; '.join(problems)}") from None
        return {name: getattr(values, f"argument_{name}") for name in self.parameters}

    def check_renames(self, earlier_fields: str, arguments: str, decoded: dict[str, Any]) -> None:
        """Raise NonDeterministic if a default replaces a value that a version with other `model_fields` has read."""
        if set(earlier_fields.splitlines()) <= set(self.model_fields.splitlines()):
            return
        try:
            check_renames(json.loads(arguments or "{}"), to_plain(decoded, converts_keys=True, unknown=lambda _: None))
        except ValueError as error:
            raise NonDeterministic(
                f"an argument no longer fits its class ({error}); accept both names with pydantic's AliasChoices, "
                "and replay the task"
            ) from None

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
