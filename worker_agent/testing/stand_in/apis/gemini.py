"""Gemini's generateContent. It takes the name of each field in camel case or snake case."""

from __future__ import annotations

import base64
import re
from collections.abc import Collection, Iterator, Mapping

from worker_agent.testing.stand_in.answer import Answer, Finish, Output, new_id
from worker_agent.testing.stand_in.apis.base import Api, Event, Received
from worker_agent.testing.stand_in.cache import CacheUse, PrefixCache
from worker_agent.testing.stand_in.models import gemini_needs_signatures
from worker_agent.testing.stand_in.request import Json, ModelRequest, Part, Refusal, Role, canonical, tool_definition
from worker_agent.testing.stand_in.rules import decode_base64, sign, start_of_turn, unknown_field, unpaired
from worker_agent.testing.stand_in.schemas import subschemas

_FIELDS = frozenset(
    {"cachedContent", "contents", "generationConfig", "model", "safetySettings", "serviceTier", "store"}
    | {"systemInstruction", "toolConfig", "tools"}
)
_DATA_FIELDS = frozenset(
    {"text", "inlineData", "fileData", "functionCall", "functionResponse"}
    | {"executableCode", "codeExecutionResult", "toolCall", "toolResponse"}
)
_PART_FIELDS = _DATA_FIELDS | {"thought", "thoughtSignature", "mediaResolution", "partMetadata", "videoMetadata"}
_JSON_SCHEMA_KEYWORDS = ("$schema", "$ref", "$defs", "additionalProperties", "const", "exclusiveMinimum")
"""The JSON Schema keywords that are refused in `parameters` and `responseSchema`, which take a dialect of OpenAPI."""
_PLACEHOLDER_SIGNATURES = (b"skip_thought_signature_validator", b"context_engineering_is_the_way_to_go")
"""Dummy thought signatures that are always accepted. Google documents them for tool calls that another model made."""
_ROLES: dict[str, Role] = {"user": "user", "model": "assistant"}
_FINISH_REASONS: dict[Finish, str] = {
    "stop": "STOP",
    "tool_calls": "STOP",
    "token_limit": "MAX_TOKENS",
    "content_filter": "SAFETY",
}
_STATUSES = {
    400: "INVALID_ARGUMENT",
    401: "UNAUTHENTICATED",
    403: "PERMISSION_DENIED",
    404: "NOT_FOUND",
    429: "RESOURCE_EXHAUSTED",
    503: "UNAVAILABLE",
    504: "DEADLINE_EXCEEDED",
}
_DETAIL_TYPE = "type.googleapis.com/google.rpc"
_CACHED_TOKENS_MIN = 4_096


class GeminiApi(Api):
    """POST /v1beta/models/MODEL:generateContent, :streamGenerateContent and :countTokens."""

    sends_retry_after = False

    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return the API key from the `x-goog-api-key` header, or from the query parameter `key`."""
        api_key = headers.get("x-goog-api-key") or query.get("key")
        if not api_key:
            raise Refusal("Method doesn't allow unregistered callers. Please use an API key.", status=403)
        return api_key

    def wrong_key(self, api_key: str) -> Refusal:
        """Return the error for an invalid API key. Unlike at the other providers, its HTTP status is 400."""
        return Refusal("API key not valid. Please pass a valid API key.", code="API_KEY_INVALID")

    def parse(self, received: Received) -> ModelRequest:
        """Validate the request's parameters, tools and contents, and convert it to a `ModelRequest`."""
        model, _, method = received.path.rpartition("/")[2].rpartition(":")
        body = _fields(received.body, _FIELDS)
        config = _fields(body.get("generationConfig"))
        if not body.get("contents"):
            raise Refusal("* GenerateContentRequest.contents: contents is not specified")

        parts = []
        tools = {}
        for tool in body.get("tools") or ():
            if "function" in tool:
                raise _unknown("function")
            for declared in map(_fields, _fields(tool).get("functionDeclarations") or ()):
                name = declared["name"]
                if not re.fullmatch(r"[a-zA-Z_][a-zA-Z0-9_.:-]{0,127}", name):
                    raise Refusal(f"* GenerateContentRequest.tools: Invalid function name: {name}")
                tools[name] = _schema(declared, "parameters", "parametersJsonSchema") or {}
                parts.append(tool_definition(name, declared.get("description"), tools[name]))
        instructions = _fields(body.get("systemInstruction")).get("parts") or ()
        parts += [_part(part, "system", position=-1) for part in instructions]
        for position, content in enumerate(body["contents"]):
            parts += _content_parts(content, position)
        _check_pairs(parts)
        _check_signatures(body["contents"], parts, model, received.api_key)

        schema = _schema(config, "responseSchema", "responseJsonSchema")
        if schema is None and config.get("responseMimeType") == "application/json":
            schema = {"type": "object"}
        return ModelRequest(
            api="gemini",
            model=model,
            body=received.body,
            parts=parts,
            api_key=received.api_key,
            is_streamed=method == "streamGenerateContent",
            reasons=_fields(config.get("thinkingConfig")).get("thinkingBudget") != 0,
            output_tokens_max=config.get("maxOutputTokens"),
            schema=schema,
            tools=tools,
            required_tool=_required_tool(body, tools),
        )

    def too_long(self, tokens: int, tokens_max: int) -> Refusal:
        """Return the error for a prompt that exceeds the context window. It states the token count and the limit."""
        return Refusal(f"The input token count ({tokens}) exceeds the maximum number of tokens allowed ({tokens_max}).")

    def use_cache(self, cache: PrefixCache, request: ModelRequest) -> CacheUse:
        """Apply prompt caching to every prefix of the prompt. Cache writes are free, so only reads are reported."""
        return CacheUse(cache.use_automatic(request, _CACHED_TOKENS_MIN).read_tokens)

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a response with one candidate."""
        parts = [_rendered(output, output.text) for output in _shown(answer) if output.text]
        calls = [part for part in parts if "functionCall" in part]
        if parts:
            # Of parallel calls, only the first is signed.
            (calls[0] if calls else parts[-1])["thoughtSignature"] = _signature(request.api_key)
        return _response(request, answer, parts, is_last=True) | {"responseId": new_id("")}

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the events of a streamed response: one per piece of text, one per whole tool call, and a final one."""
        identity = {"responseId": new_id("")}
        signature = {"thoughtSignature": _signature(request.api_key)}
        for output in _shown(answer):
            for piece in [output.text] if output.kind == "tool_call" else output.pieces:
                part = _rendered(output, piece)
                if output.kind == "tool_call":
                    part |= signature
                    signature = {}
                yield Event(_response(request, answer, [part], is_last=False) | identity, len(piece))
        yield Event(_response(request, answer, [{"text": "", **signature}], is_last=True) | identity)

    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response, with the status name, such as "NOT_FOUND", for its HTTP status."""
        error = {
            "code": refusal.status,
            "message": refusal.message,
            "status": _STATUSES.get(refusal.status, "INTERNAL"),
        }
        details: list[Json] = []
        if refusal.code and refusal.status == 429:
            details.append({"@type": f"{_DETAIL_TYPE}.QuotaFailure", "violations": [{"quotaId": refusal.code}]})
        elif refusal.code:
            details.append({"@type": f"{_DETAIL_TYPE}.ErrorInfo", "reason": refusal.code})
        if refusal.retry_after_s is not None:
            details.append({"@type": f"{_DETAIL_TYPE}.RetryInfo", "retryDelay": f"{refusal.retry_after_s:g}s"})
        if details:
            error["details"] = details
        return {"error": error}


def _fields(value: Json | None, known: Collection[str] | None = None) -> Json:
    """Return the fields of an object under their names in camel case."""
    fields = {re.sub(r"_(\w)", lambda found: found[1].upper(), name): each for name, each in (value or {}).items()}
    name = "" if known is None else unknown_field(fields, known)
    if name:
        raise _unknown(name)
    return fields


def _unknown(name: str) -> Refusal:
    return Refusal(f'Invalid JSON payload received. Unknown name "{name}": Cannot find field.')


def _schema(fields: Json, openapi_name: str, json_name: str) -> Json | None:
    for each in subschemas(fields.get(openapi_name)):
        for keyword in _JSON_SCHEMA_KEYWORDS:
            if keyword in each:
                raise _unknown(keyword)
    schema: Json | None = fields.get(openapi_name) or fields.get(json_name)
    return schema


def _content_parts(content: Json, position: int) -> list[Part]:
    content = _fields(content, {"role", "parts"})
    role = content.get("role") or "user"
    if role not in _ROLES:
        raise Refusal("Please use a valid role: user, model.")
    if not content.get("parts"):
        raise Refusal(f"* GenerateContentRequest.contents[{position}].parts: contents.parts must not be empty.")
    return [_part(part, _ROLES[role], position) for part in content["parts"]]


def _part(part: Json, role: Role, position: int) -> Part:
    part = _fields(part, _PART_FIELDS)
    if _DATA_FIELDS.isdisjoint(part):
        raise Refusal(f"* GenerateContentRequest.contents[{position}].parts: 'data' must have one initialized field")
    # Ids are optional, so calls and responses are paired by name.
    if "functionCall" in part:
        call = part["functionCall"]
        arguments = _object(call.get("args") or {}, "function_call.args")
        return Part(role, "tool_call", arguments, name=call["name"], call_id=call["name"], position=position)
    if "functionResponse" in part:
        result = part["functionResponse"]
        response = _object(result["response"], "function_response.response")
        return Part("tool", "tool_result", response, call_id=result["name"], position=position)
    if "inlineData" in part:
        blob = _fields(part["inlineData"])
        if not decode_base64(blob["data"]):
            raise Refusal(f"Invalid value at 'contents[{position}].parts.inline_data.data': Base64 decoding failed.")
        return Part(role, "file", blob["data"], name=blob["mimeType"], position=position)
    if "fileData" in part:
        return Part(role, "file", _fields(part["fileData"])["fileUri"], position=position)
    return Part(role, "reasoning" if part.get("thought") else "text", part.get("text", ""), position=position)


def _object(value: object, where: str) -> str:
    if not isinstance(value, dict):
        raise Refusal(f"Invalid value at '{where}' (type.googleapis.com/google.protobuf.Struct)")
    return canonical(value)


def _check_pairs(parts: list[Part]) -> None:
    # A tool's files may precede its response in the same turn, which is how LangChain sends them.
    part = unpaired([each for each in parts if each.kind != "file"])
    if part is None:
        return
    if part.kind == "tool_result":
        raise Refusal("Please ensure that function response turn comes immediately after a function call turn.")
    raise Refusal(
        "Please ensure that the number of function response parts is equal to the number of function call parts "
        "of the function call turn."
    )


def _signature(api_key: str) -> str:
    return sign(api_key, "thought")


def _check_signatures(contents: list[Json], parts: list[Part], model: str, api_key: str) -> None:
    # A placeholder is sent as it is by some clients, and encoded by others.
    encoded = [base64.b64encode(each).decode() for each in _PLACEHOLDER_SIGNATURES]
    plain = [each.decode() for each in _PLACEHOLDER_SIGNATURES]
    valid = {decode_base64(each) for each in (_signature(api_key), *encoded, *plain)}
    start = start_of_turn(parts)
    for position, content in enumerate(contents):
        sent = [_fields(part) for part in content["parts"]]
        for part in sent:
            if part.get("thoughtSignature") and decode_base64(part["thoughtSignature"]) not in valid:
                raise Refusal("Corrupted thought signature.")
        calls = [part for part in sent if "functionCall" in part]
        if calls and position > start and gemini_needs_signatures(model) and not calls[0].get("thoughtSignature"):
            name = calls[0]["functionCall"]["name"]
            raise Refusal(f"Function call `{name}` in the {position}. content block is missing a `thought_signature`.")


def _required_tool(body: Json, tools: Collection[str]) -> str:
    config = _fields(_fields(body.get("toolConfig")).get("functionCallingConfig"))
    if config.get("mode") != "ANY":
        return ""
    allowed = config.get("allowedFunctionNames") or tools
    return next((name for name in tools if name in allowed), "")


def _shown(answer: Answer) -> list[Output]:
    """Return the outputs without a call that was cut off, which Gemini does not send."""
    is_cut = answer.finish in ("token_limit", "content_filter")
    if is_cut and answer.outputs and answer.outputs[-1].kind == "tool_call":
        return answer.outputs[:-1]
    return answer.outputs


def _rendered(output: Output, text: str) -> Json:
    if output.kind == "tool_call":
        return {"functionCall": {"id": output.id_with(""), "name": output.name, "args": output.arguments()}}
    return {"text": text, "thought": True} if output.kind == "reasoning" else {"text": text}


def _response(request: ModelRequest, answer: Answer, parts: list[Json], *, is_last: bool) -> Json:
    candidate: Json = {"index": 0, "content": {"role": "model", "parts": parts}}
    usage = {"promptTokenCount": answer.input_tokens, "totalTokenCount": answer.input_tokens}
    if is_last:
        candidate["finishReason"] = _FINISH_REASONS[answer.finish]
        usage |= {
            "candidatesTokenCount": answer.output_tokens - answer.reasoning_tokens,
            "thoughtsTokenCount": answer.reasoning_tokens,
            "cachedContentTokenCount": answer.cache.read_tokens,
            "totalTokenCount": answer.input_tokens + answer.output_tokens,
        }
    return {"candidates": [candidate], "usageMetadata": usage, "modelVersion": request.model}
