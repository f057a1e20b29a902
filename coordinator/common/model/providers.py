"""The model providers whose addresses and keys come from the environment."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Provider:
    """A maker of an API, with the variables that its own client reads."""

    name: str
    default_url: str
    url_variable: str
    key_variables: tuple[str, ...]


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
)
GOOGLE = Provider(
    name="google",
    default_url="https://generativelanguage.googleapis.com",
    url_variable="GOOGLE_GEMINI_BASE_URL",
    key_variables=("GEMINI_API_KEY", "GOOGLE_API_KEY"),
)
PROVIDERS = (OPENAI, ANTHROPIC, GOOGLE)
