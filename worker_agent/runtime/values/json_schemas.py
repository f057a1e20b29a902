"""Generate the JSON Schemas of what is sent to a task, and of its result."""

from __future__ import annotations

from typing import Any

from pydantic.json_schema import GenerateJsonSchema

from worker_agent.runtime.values.ambiguity import derived_fields, field_paths, nodes


class ValueSchemas(GenerateJsonSchema):
    """Describes values as they are encoded, with bytes in base64."""

    def bytes_schema(self, schema: Any) -> dict[str, Any]:
        return super().bytes_schema(schema) | {"format": "base64"}


class ArgumentSchemas(ValueSchemas):
    """Lets the owner refuse a model's unknown fields, where the schema lists all the names that the model takes."""

    def generate(self, schema: Any, mode: Any = "validation") -> dict[str, Any]:
        self._converts_input = any(each["type"] in ("function-before", "function-wrap") for each in nodes(schema))
        return super().generate(schema, mode)

    def model_schema(self, schema: Any) -> dict[str, Any]:
        result, model = super().model_schema(schema), schema["cls"]
        hides_fields = len(result.get("properties", ())) < len(model.model_fields)
        self._add_other_names(schema, result)
        takes_more = hides_fields or self._converts_input or model.model_computed_fields or schema.get("custom_init")
        if not (takes_more or model.model_config.get("extra") or schema.get("root_model")):
            result.setdefault("additionalProperties", False)
        if any(each.info.mode != "after" for each in model.__pydantic_decorators__.model_validators.values()):
            result.pop("required", None)  # The validator may build the fields from others.
        return result

    def dataclass_schema(self, schema: Any) -> dict[str, Any]:
        result = super().dataclass_schema(schema)
        if self._converts_input or derived_fields(schema) or len(result.get("properties", ())) < len(schema["fields"]):
            result.pop("additionalProperties", None)
        return result

    def tagged_union_schema(self, schema: Any) -> dict[str, Any]:
        result = super().tagged_union_schema(schema)
        if callable(schema["discriminator"]):  # It chooses among classes of which several may fit.
            result["anyOf"] = result.pop("oneOf")
        return result

    def _add_other_names(self, schema: Any, result: dict[str, Any]) -> None:
        """Pydantic lists only one name for each field."""
        node, properties = schema["schema"], result.get("properties", {})
        while node["type"].startswith("function-") and "schema" in node:
            node = node["schema"]
        for name, paths in field_paths(node).items() if node["type"] == "model-fields" else ():
            paths += [[name]] if schema["config"].get("validate_by_name") else []
            listed = next((path[0] for path in paths if path[0] in properties), name)
            for key, *inner in (path for path in paths if path[0] not in properties):
                properties[key] = {} if inner else properties.get(listed, {})
                result["required"] = [each for each in result.get("required", ()) if each != listed]
