"""Test a release before deployment: call each model of [llm] once if its name, key or address has changed.

Only a rejected key or name stops a deployment. A fix must be deployable while a provider is down or busy.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping

from coordinator.apps.common.providers import BEDROCK, VERTEX
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError, InvalidRequest
from worker_agent.common.protocol.commands import CallChangedModels, ModelVerdict
from worker_agent.runtime.llm.accounts import NO_KEY, Account, Accounts, Api, ModelName
from worker_agent.runtime.llm.library.catalog import import_factory


async def call_changed_models(llm: LlmSettings, command: CallChangedModels) -> list[ModelVerdict]:
    """Send a test request to each model whose configuration has changed, and return the result for each."""
    changed = find_changed_models(llm, command, os.environ)
    # One at a time, because two threads that import the providers' clients could deadlock.
    return [await _call(model, llm, command) for model in changed]


def find_changed_models(llm: LlmSettings, command: CallChangedModels, environment: Mapping[str, str]) -> list[str]:
    """Return the models whose requests would differ from those of the version that serves."""
    now = Accounts(llm, environment)
    before = Accounts(command.previous_llm, {**environment, **command.previous_variables})
    changed = []
    for model in dict.fromkeys(now.configured_names):
        name = now.parse(model)
        is_new = name not in before.named_models()
        # A fallback that never worked may have gone unnoticed.
        is_promoted = model == llm.model and model != command.previous_llm.model
        has_other_account = _find_account(now, name) != _find_account(before, name)
        may_have_other_credentials = _finds_own_credentials(name) and bool(command.previous_variables)
        if is_new or is_promoted or has_other_account or may_have_other_credentials:
            changed.append(model)
    return changed


async def _call(model: str, llm: LlmSettings, command: CallChangedModels) -> ModelVerdict:
    accounts = Accounts(llm)
    name = accounts.parse(model)
    try:
        account = accounts.get(name.provider)
        await asyncio.to_thread(import_factory, name.api)
        from worker_agent.runtime.llm.library.probe import probe  # It needs the llm extra.

        failure = await probe(name, account, llm)
    except ConfigError as error:  # The key or the library may be only on the instances that call this model.
        return ModelVerdict(model=model, problem=str(error))
    except InvalidRequest as error:  # No such provider exists.
        return ModelVerdict(model=model, problem=str(error), is_rejected=True)
    if failure is None:
        return ModelVerdict(model=model)

    # An app that names a model in each call may have no access to the default one.
    is_rejected = failure.is_key_rejected or (failure.is_model_rejected and is_chosen(model, llm, command))
    has_no_key = account.key == NO_KEY and not _finds_own_credentials(name)
    if failure.is_key_rejected and has_no_key and not command.serves_all_pools:  # Another pool may have the key.
        is_rejected = False
    return ModelVerdict(model=model, problem=failure.message, is_rejected=is_rejected)


def is_chosen(model: str, llm: LlmSettings, command: CallChangedModels) -> bool:
    """Return whether [llm] names a model or its address. OPENAI_BASE_URL may be only for the app's own client."""
    is_named = command.is_model_named or model in (*llm.fallback, llm.summary_model) or model != LlmSettings().model
    return is_named or bool(llm.base_url)


def _finds_own_credentials(name: ModelName) -> bool:
    """Return whether a model's client reads variables that `Accounts` does not know."""
    return name.api is Api.OTHER or name.provider in (BEDROCK, VERTEX)


def _find_account(accounts: Accounts, name: ModelName) -> Account | str:
    """Return a model's account, or why it has none."""
    try:
        return accounts.get(name.provider)
    except ConfigError as error:
        return str(error)
