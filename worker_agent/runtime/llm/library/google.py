"""Gemini, at its own API and on Vertex AI."""

from __future__ import annotations

import json
import os
from typing import Any

import google.auth
import httpx2
from google.auth.credentials import Credentials
from google.auth.exceptions import GoogleAuthError
from google.genai.types import HttpRetryOptions
from google.oauth2 import service_account
from pydantic_ai.models import Model
from pydantic_ai.models.google import GoogleModel
from pydantic_ai.providers.google import GoogleProvider
from pydantic_ai.providers.google_cloud import GoogleCloudProvider

from coordinator.apps.common.providers import GOOGLE, SERVICE_ACCOUNT_VARIABLE
from coordinator.common.model.errors import ConfigError
from worker_agent.runtime.llm.accounts import NO_KEY, Account, ModelName

_SCOPES = ["https://www.googleapis.com/auth/cloud-platform"]


def create_model(name: ModelName, account: Account, http: httpx2.AsyncClient) -> Model:
    """Return a model that sends its requests through `http`. Raises ConfigError."""
    options: dict[str, Any] = {
        "base_url": account.url or None,
        "http_client": http,
        "retry_options": HttpRetryOptions(attempts=1),
    }
    if name.provider is GOOGLE:
        return GoogleModel(name.name, provider=GoogleProvider(api_key=account.key, **options))
    if account.key != NO_KEY:
        return GoogleModel(name.name, provider=GoogleCloudProvider(api_key=account.key, **options))

    # Left to itself, the library would send GEMINI_API_KEY to Vertex AI.
    credentials, own_project = _find_credentials()
    project = os.environ.get("GOOGLE_CLOUD_PROJECT") or own_project
    if not project:
        raise ConfigError(["ctx.llm has no project for google-cloud; set GOOGLE_CLOUD_PROJECT where it runs"])
    location = os.environ.get("GOOGLE_CLOUD_LOCATION") or "global"
    provider = GoogleCloudProvider(credentials=credentials, project=project, location=location, **options)
    return GoogleModel(name.name, provider=provider)


def _find_credentials() -> tuple[Credentials, str | None]:
    """Return the credentials for Vertex AI, and the project that they belong to."""
    key_file = os.environ.get(SERVICE_ACCOUNT_VARIABLE)
    try:
        if not key_file:
            return google.auth.default(scopes=_SCOPES)
        load: Any = service_account.Credentials.from_service_account_info
        credentials = load(json.loads(key_file), scopes=_SCOPES)
        return credentials, credentials.project_id
    except (GoogleAuthError, OSError, ValueError) as error:  # Its message may quote the key.
        problem = f"ctx.llm cannot load the credentials for google-cloud ({type(error).__name__})"
        advice = f"put the content of a service account's key file in {SERVICE_ACCOUNT_VARIABLE}"
        raise ConfigError([f"{problem}; {advice}, or give the machine a service account"]) from None
