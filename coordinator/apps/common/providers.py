"""The model providers whose addresses and keys come from the environment."""

from dataclasses import dataclass

from coordinator.common.config.sdk import EndpointSettings


@dataclass(frozen=True)
class Provider:
    """A service that runs models, with the variables that its own client reads."""

    name: str
    default_url: str = ""
    """Empty if it has no one address."""
    url_variable: str = ""
    key_variables: tuple[str, ...] = ()
    stand_in_path: str = "/v1"
    """Where the stand-in model imitates it."""


OPENAI = Provider(
    name="openai",
    default_url="https://api.openai.com/v1",
    url_variable="OPENAI_BASE_URL",
    key_variables=("OPENAI_API_KEY",),
)
ANTHROPIC = Provider(
    name="anthropic",
    default_url="https://api.anthropic.com",
    url_variable="ANTHROPIC_BASE_URL",
    key_variables=("ANTHROPIC_API_KEY",),
    stand_in_path="",
)
GOOGLE = Provider(
    name="google",
    default_url="https://generativelanguage.googleapis.com",
    url_variable="GOOGLE_GEMINI_BASE_URL",
    key_variables=("GEMINI_API_KEY", "GOOGLE_API_KEY"),
    stand_in_path="",
)
AZURE = Provider(
    name="azure",
    url_variable="AZURE_OPENAI_ENDPOINT",
    key_variables=("AZURE_OPENAI_API_KEY",),
    stand_in_path="/azure",
)
BEDROCK = Provider(
    name="bedrock",
    url_variable="AWS_ENDPOINT_URL_BEDROCK_RUNTIME",
    key_variables=("AWS_BEARER_TOKEN_BEDROCK",),
    stand_in_path="/bedrock",
)
VERTEX = Provider(
    name="google-cloud",
    url_variable="GOOGLE_VERTEX_BASE_URL",
    key_variables=("GOOGLE_CLOUD_API_KEY",),
    stand_in_path="/vertex",
)
OPENROUTER = Provider(
    name="openrouter",
    default_url="https://openrouter.ai/api/v1",
    url_variable="OPENROUTER_BASE_URL",
    key_variables=("OPENROUTER_API_KEY",),
    stand_in_path="/openrouter/v1",
)
OLLAMA = Provider(
    name="ollama",
    url_variable="OLLAMA_BASE_URL",
    key_variables=("OLLAMA_API_KEY",),
    stand_in_path="/ollama/v1",
)
PROVIDERS = (OPENAI, ANTHROPIC, GOOGLE, AZURE, BEDROCK, VERTEX, OPENROUTER, OLLAMA)

SERVICE_ACCOUNT_VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS_JSON"
"""Holds the key file of a service account for Vertex AI. Unlike a file, a variable can be deployed."""


def endpoint_provider(endpoint: EndpointSettings) -> Provider:
    """Return a configured server as a provider."""
    key_variables = (endpoint.api_key_variable,) if endpoint.api_key_variable else ()
    return Provider(endpoint.name, default_url=endpoint.base_url.rstrip("/"), key_variables=key_variables)
