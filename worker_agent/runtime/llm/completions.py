"""`ctx.llm.complete`: the older Completions API, whose requests can carry the prompts of several tasks."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

from coordinator.apps.common.providers import OPENAI
from coordinator.common.model.errors import InvalidRequest
from worker_agent.base.metrics import record
from worker_agent.common.model_errors import ModelError, ModelOutage, is_sent, transport_error
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.batching import TaskBatcher
from worker_agent.runtime.llm.accounts import Account
from worker_agent.runtime.llm.defaults import PLAIN_TOKENS
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.health import watch_request
from worker_agent.runtime.llm.messages import Reply
from worker_agent.runtime.llm.provider_errors import event_error, status_error
from worker_agent.runtime.llm.providers import record_rate_limit
from worker_agent.runtime.llm.reading import MALFORMED, PartialReply
from worker_agent.runtime.metering.attribution import already_metered
from worker_agent.runtime.metering.meter import Meter

BATCH_WAIT_S = 0.01


@dataclass
class _Call:
    """One task's prompt. Each is metered by itself, because a batch can have several users."""

    endpoint: ModelEndpoint
    account: Account
    body: dict[str, Any]
    reading: PartialReply


class Completions:
    """Batches the `ctx.llm.complete` calls of one process into shared HTTP requests."""

    def __init__(self, settings: SdkSettings) -> None:
        self._batchers: WeakValueDictionary[str, TaskBatcher] = WeakValueDictionary()
        self._batch_size = settings.llm.batch_size

    async def close(self) -> None:
        """Do nothing."""

    async def ask(self, fields: dict[str, Any], endpoint: ModelEndpoint, meter: Meter) -> Reply:
        """Send a request along with others that differ only in their prompts. Raises as `ctx.llm.complete` does."""
        settings = endpoint.settings
        model = fields.get("model") or settings.model
        name = endpoint.accounts.parse(model)
        if name.api.maker is not OPENAI:
            raise InvalidRequest(f"ctx.llm.complete knows no Completions API for {model!r:.100}; use ctx.llm.chat")
        account = endpoint.accounts.get(name.provider)
        body = {"max_tokens": settings.reply_tokens_max or PLAIN_TOKENS} | fields
        body["model"] = name.name
        await endpoint.http()

        reading = PartialReply(describe("completions", account.url, body, PLAIN_TOKENS))
        batch_key = json.dumps([self._batch_size, name.provider.name, body | {"prompt": ""}], sort_keys=True)
        async with endpoint.providers.call(meter, reading):
            batcher = self._batchers.setdefault(
                batch_key, TaskBatcher(self._send_batch, self._batch_size, BATCH_WAIT_S)
            )
            await batcher.run({"calls": _Call(endpoint, account, body, reading)})

        usage = reading.usage()
        return Reply(
            text=reading.reply.text,
            finish_reason=reading.reply.finish_reason,
            model=model,
            id=reading.reply.id,
            prompt_tokens=int(usage.input_tokens),
            completion_tokens=int(usage.output_tokens),
        )

    async def _send_batch(self, calls: list[_Call]) -> list[BaseException | None]:
        """Send a batch of prompts, and return each call's error or None.

        After a failure other than an outage, each prompt is sent alone, so that a bad one fails no other user's task.
        """
        if len(calls) > 1:
            try:
                await _send(calls)
                return [None] * len(calls)
            except ModelOutage as error:  # Smaller batches would not get past it.
                return [error] * len(calls)
            except ModelError:
                pass
        errors = await asyncio.gather(*(_send([call]) for call in calls), return_exceptions=True)
        if len(calls) > 1 and not any(errors):  # The endpoint does not take this many prompts.
            self._batch_size = max(1, self._batch_size // 2)
        return errors


async def _send(calls: list[_Call]) -> None:
    """Send one request, and give each call its part of the response."""
    host = calls[0].account.host
    with watch_request(host):
        response = await _post(calls)
        try:
            content = response.json()
            if content.get("error") and not content.get("choices"):
                _set_billable(calls, False)
                raise event_error(host, content["error"], [calls[0].account.key])
            choices = sorted(content["choices"], key=lambda choice: choice.get("index", 0))
            # The usage of a batch is not itemized, and llama.cpp reports only that of the first prompt.
            shared = content if len(calls) == 1 else {}
            for call, choice in zip(calls, choices, strict=True):
                call.reading.read(shared | {"choices": [choice]})
        except MALFORMED as error:
            raise ModelError.of_provider(
                f"the model endpoint at {host} sent an invalid response",
                f" ({type(error).__name__}); check that llm.base_url is an OpenAI-compatible API",
            ) from None


async def _post(calls: list[_Call]) -> Any:
    """POST the calls' prompts in one request, and return the successful response.

    Errors are raised without their `__cause__`, which may quote the API key.
    """
    first = calls[0]
    account = first.account
    prompts = [call.body["prompt"] for call in calls]
    body = first.body | {"prompt": prompts if len(calls) > 1 else prompts[0]}
    headers = {"Authorization": f"Bearer {account.key}"}
    http = await first.endpoint.http()

    record("gpt_requests_per_min")
    _set_billable(calls, True)
    try:
        with already_metered():
            response = await http.post(f"{account.url}/completions", json=body, headers=headers)
    except Exception as error:
        _set_billable(calls, is_sent(error))
        raise transport_error(account.host, error) from None
    record_rate_limit(response.headers)
    if not response.is_success:
        _set_billable(calls, False)
        raise status_error(account.host, response.status_code, response.headers, response.text, [account.key])
    return response


def _set_billable(calls: list[_Call], is_billable: bool) -> None:
    for call in calls:
        call.reading.is_billable = is_billable
