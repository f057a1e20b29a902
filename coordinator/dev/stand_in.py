"""Point model clients at the stand-in model."""

from __future__ import annotations

_API_KEY = "stand-in"


def stand_in_environment(url: str, api_key: str = "") -> dict[str, str]:
    """Return the variables that send each provider's clients to a stand-in model, and replace their keys."""
    api_key = api_key or _API_KEY
    return {
        "OPENAI_BASE_URL": f"{url}/v1",
        "OPENAI_API_KEY": api_key,
        "ANTHROPIC_BASE_URL": url,
        "ANTHROPIC_API_KEY": api_key,
        "GOOGLE_GEMINI_BASE_URL": url,
        "GEMINI_API_KEY": api_key,
        # Google's client prefers this one if both are set.
        "GOOGLE_API_KEY": api_key,
    }
