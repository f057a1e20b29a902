"""The paths and models that the proxy serves, and the form of its own responses. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from coordinator.apps.common.providers import ANTHROPIC, OPENAI, Provider
from coordinator.common.model.errors import ConfigError
from worker_agent.runtime.llm.accounts import Accounts, ModelName
from worker_agent.runtime.llm.proxy import anthropic_rules, openai_rules
from worker_agent.runtime.llm.proxy.checks import Json
from worker_agent.runtime.metering.call import CallRefused


@dataclass(frozen=True, kw_only=True)
class Route:
    """A path that a program may POST to."""

    api: str
    """The path after "/v1/"."""
    providers: tuple[Provider, ...]
    """The providers whose models may be called at this path. The first is the one that defined the API."""
    fields: frozenset[str]
    check: Callable[[Json], None] | None = None
    """Validates the values in the request body, and raises CallRefused if one is not allowed."""
    is_metered: bool = True

    @property
    def is_anthropic(self) -> bool:
        """Whether it has the headers and errors of Anthropic's API."""
        return self.providers[0] is ANTHROPIC


_ROUTES = (
    Route(
        api="chat/completions",
        # For programs that know no other API. Anthropic's imitation of it has no prompt cache.
        providers=(OPENAI, ANTHROPIC),
        fields=openai_rules.CHAT_FIELDS,
        check=openai_rules.check_conversation,
    ),
    Route(
        api="responses",
        providers=(OPENAI,),
        fields=openai_rules.RESPONSES_FIELDS,
        check=openai_rules.check_conversation,
    ),
    Route(api="embeddings", providers=(OPENAI,), fields=openai_rules.EMBEDDINGS_FIELDS),
    Route(
        api="messages",
        providers=(ANTHROPIC,),
        fields=anthropic_rules.MESSAGES_FIELDS,
        check=anthropic_rules.check_conversation,
    ),
    Route(
        api="messages/count_tokens",
        providers=(ANTHROPIC,),
        fields=anthropic_rules.MESSAGES_FIELDS,
        check=anthropic_rules.check_conversation,
        is_metered=False,  # It is free.
    ),
)
ROUTES = {f"/v1/{route.api}": route for route in _ROUTES}

BETA_QUERY = "beta=true"
"""Anthropic's clients add it to every request of their beta API."""

_ERROR_TYPES = {
    400: "invalid_request_error",
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
}


def find_route(method: str, path: str, query: str) -> Route | None:
    """Return the route of a request, or None if it is not allowed."""
    route = ROUTES.get(path)
    if route is None or method != "POST":
        return None
    is_beta = route.is_anthropic and query == BETA_QUERY
    return route if is_beta or not query else None


def error_body(status: int, message: str) -> Json:
    """Return an error in Anthropic's form. OpenAI's is the same without the outer `type`, so both clients read it."""
    return {"type": "error", "error": {"type": _ERROR_TYPES.get(status, "api_error"), "message": message}}


class Models:
    """The models that a program may call. The handler names them with a provider's prefix, and the program without."""

    def __init__(self, accounts: Accounts, models: Sequence[str]) -> None:
        self._accounts = accounts
        self._models: list[ModelName] = [accounts.parse(model) for model in models]

    def names(self, *providers: Provider) -> list[str]:
        """Return the allowed model names without prefixes. With `providers`, only of models that use their APIs."""
        return [model.name for model in self._models if not providers or model.api.maker in providers]

    def check_accounts(self) -> None:
        """Raise ConfigError if the proxy does not serve a model's provider, or the worker has no key for it."""
        for model in self._models:
            if model.api.maker not in (OPENAI, ANTHROPIC):
                problem = f"ctx.llm.proxy does not serve the {model.provider.name} API of model {model.name!r}"
                raise ConfigError([f"{problem}; use a model of OpenAI, Anthropic or a compatible server"])
            self._accounts.get(model.provider)

    def find(self, route: Route, name: object) -> ModelName:
        """Return the model that a request names. Raises CallRefused."""
        for model in self._models:
            if model.name == name and model.api.maker in route.providers:
                return model
        allowed = self.names(*route.providers)
        if allowed:
            advice = f"use {', '.join(allowed)}"
        else:
            advice = f"the handler must pass a model like '{route.providers[0].name}:NAME' to ctx.llm.proxy"
        raise CallRefused(f"model {name!r:.80} is not allowed at /v1/{route.api}; {advice}")

    def listing(self) -> Json:
        """Return the response to GET /v1/models, with the fields of both OpenAI and Anthropic."""
        entries = []
        for name in self.names():
            openai_fields = {"object": "model", "created": 0, "owned_by": "proxy"}
            anthropic_fields = {"type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z"}
            entries.append({"id": name, **openai_fields, **anthropic_fields})
        return {"object": "list", "data": entries, "has_more": False}
