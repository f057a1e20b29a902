"""The unmodified OpenClaw gateway as a fleet: a resident program for each user, with threads, cron jobs and Telegram.

See tools/docs/agents/workspaces.md.
"""

import asyncio
import hashlib
import hmac
import json
import logging
import os
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

import httpx

from worker_agent import (
    App,
    Context,
    Forbidden,
    PermanentError,
    ResidentSetup,
    RunResult,
    Step,
    UserFacingError,
    WorkspaceTooLarge,
)
from worker_agent.webhooks import Submit, Verifier, WebhookRequest

DIRECTORY = os.environ.get("CLAW_DIRECTORY", "/usr/local/lib/openclaw")
"""It has a directory for each installed version, and `skills` for those that all users share."""
VERSION = os.environ.get("CLAW_VERSION", "2026.9.6")
PUBLIC_URL = os.environ.get("PUBLIC_URL", "")
"""Where Telegram reaches the cluster's gateways. Without it, Telegram is off."""
WEBHOOK_KEY = os.environ["OPENCLAW_WEBHOOK_KEY"] if PUBLIC_URL else ""
TELEGRAM_API_URL = os.environ.get("TELEGRAM_API_URL", "https://api.telegram.org")
TELEGRAM_LISTENER = "http://127.0.0.1:8787"
SECRET_HEADER = "X-Telegram-Bot-Api-Secret-Token"
TURN_S_MAX = 900
WAKE_EARLY = timedelta(seconds=90)
"""A job that is overdue at the start is put off for two minutes."""
POLL_S = 2.5
"""OpenClaw may be asked whether it is idle 30 times a minute."""
POLLS_MAX = 24

START_S_MAX = 180
CONFIG = "/workspace/.openclaw/openclaw.json"
ACCEPTED_CONFIG = f"{CONFIG}.accepted"
"""A copy of the configuration as it was at the last start."""
REJECTED_CONFIG = f"{CONFIG}.invalid"
APPLIED_SETTINGS = f"{CONFIG}.operator"
"""The version and the operator's settings at the last start."""
REPLACED_SETTINGS = ("gateway", "models.providers.fleet")
"""The sections to which a user can add nothing, because that could cut OpenClaw off from the app or the model."""
FULL_TEXT = "My storage is full, so I could not keep this message. Please ask me to delete some files."

ENVIRONMENT = {
    "OPENCLAW_CHILD_OOM_SCORE_ADJ": "0",  # /proc can be read-only, and each shell command would then print an error.
    "OPENCLAW_STATE_DIR": "/workspace/.openclaw",  # Cron jobs are keyed by this path.
    "OPENCLAW_NO_RESPAWN": "1",
    "OPENCLAW_DISABLE_BONJOUR": "1",
    "NODE_DISABLE_COMPILE_CACHE": "1",  # It would be filled at each start, and never read.
}
MODEL_APIS = {"openai": "openai-responses", "openai-chat": "openai-completions", "anthropic": "anthropic-messages"}
"""OpenClaw's names for them. OpenAI's current models take tools only through Responses."""

app = App()
claw = app.resident(
    "openclaw",
    command=[DIRECTORY + "/{version}/bin/openclaw", "gateway"],
    version=VERSION,
    port=18789,
    ready="/startupz",  # /readyz would fail for as long as Telegram does.
    memory_mb=2048,
    idle_s=600,
    start_timeout_s=START_S_MAX,
)


@claw.configure
async def configure(setup: ResidentSetup) -> dict[str, str]:
    """Write OpenClaw's configuration. It names variables in place of secrets, because OpenClaw stores parts of it."""
    config = configuration(setup.model.base_url, setup.model.models[0], setup.model.api)
    search_path = (await setup.workspace.run(["printenv", "PATH"])).stdout.strip()
    # The agent runs `openclaw` too, and no other version may open its files.
    variables = ENVIRONMENT | {"PATH": f"{DIRECTORY}/{setup.version}/bin:{search_path}"}
    token, owner = await setup.secret("telegram_token"), await setup.secret("telegram_user_id")
    if PUBLIC_URL and token and owner:
        query = webhook_query(setup.user, token, owner)
        variables |= {"TELEGRAM_BOT_TOKEN": token, "TELEGRAM_WEBHOOK_SECRET": sign(query)}
        config["channels"]["telegram"] = {
            "enabled": True,
            "apiRoot": TELEGRAM_API_URL,
            "proxy": "${HTTPS_PROXY}",  # Otherwise downloads would need DNS.
            "webhookUrl": f"{PUBLIC_URL}/telegram?{query}",
            "webhookSecret": "${TELEGRAM_WEBHOOK_SECRET}",
            "dmPolicy": "allowlist",
            "allowFrom": [owner],
            "groupPolicy": "disabled",
        }
        config["commands"] = {"ownerAllowFrom": [f"telegram:{owner}"]}
        config["agents"]["defaults"]["heartbeat"]["every"] = "30m"
    await write_configuration(setup, config, variables | setup.model.environment)
    return variables


async def write_configuration(setup: ResidentSetup, config: dict[str, Any], variables: dict[str, str]) -> None:
    """Put the operator's settings into the user's file, which OpenClaw changes when the user asks it to."""
    workspace = setup.workspace

    async def read(path: str) -> str:
        return (await workspace.run(["cat", path])).stdout

    settings = json.dumps([setup.version, config])
    current = await read(CONFIG)
    if not current:
        await workspace.write(CONFIG, json.dumps(config))
    elif current != await read(ACCEPTED_CONFIG) or settings != await read(APPLIED_SETTINGS):  # A merge takes seconds.
        await merge_configuration(setup, config, variables)
    await workspace.run(["cp", CONFIG, ACCEPTED_CONFIG])
    await workspace.write(APPLIED_SETTINGS, settings)


async def merge_configuration(setup: ResidentSetup, config: dict[str, Any], variables: dict[str, str]) -> None:
    """Have OpenClaw merge the operator's settings into the user's. If those are invalid, keep as many as possible."""
    patch = {"commands": {"ownerAllowFrom": None}, **config}  # None deletes what a former Telegram bot has left.
    patch["channels"] = {"telegram": None, **config["channels"]}
    replaced = [*REPLACED_SETTINGS, *(f"channels.{name}" for name in config["channels"])]
    merge = ["openclaw", "config", "patch", "--stdin", *(f"--replace-path={path}" for path in replaced)]
    repairs = [
        ["openclaw", "doctor", "--fix", "--non-interactive"],  # It also converts the settings of an older version.
        ["cp", ACCEPTED_CONFIG, CONFIG],
        ["rm", "-f", CONFIG],
    ]

    async def run(command: list[str], stdin: str = "") -> RunResult:
        result = await setup.workspace.run(command, stdin=stdin, env=variables, timeout_s=START_S_MAX)
        if result.exit_status < 0:  # That says nothing about the user's settings.
            raise RuntimeError(f"{' '.join(command[:3])} was killed, for its time or its memory")
        return result

    async def try_merge() -> RunResult:
        """Merge the settings. A failure that is returned is due to invalid ones; any other is raised."""
        result = await run(merge, json.dumps(patch))
        if result.exit_status:  # A lock or an I/O error has the same status, and must not cost the user a setting.
            check = await run([*merge, "--dry-run", "--json"], json.dumps(patch))
            if not reports_invalid_settings(check.stdout):
                raise RuntimeError(f"OpenClaw {setup.version} is missing, or cannot save settings: {result.stderr}")
        return result

    result = await try_merge()
    if result.exit_status:
        logging.warning("the user's settings are invalid, and are saved as %s: %s", REJECTED_CONFIG, result.stderr)
        await run(["cp", CONFIG, REJECTED_CONFIG])
        await run(["rm", "-f", f"{CONFIG}.last-good"])  # The doctor would go back to it, instead of repairing the file.
    while result.exit_status and repairs:
        await run(repairs.pop(0))
        result = await try_merge()
    if result.exit_status:  # A failed start stores nothing, so the user's file stays as it was.
        raise RuntimeError(f"OpenClaw {setup.version} refuses this app's settings: {result.stderr}")


def reports_invalid_settings(output: str) -> bool:
    """Return whether a dry run of `config patch` has found the file invalid, or the result of the merge."""
    try:
        report = json.loads(output)
    except ValueError:
        return False
    # A secret that cannot be read now does not make the settings invalid.
    merge_errors = [error for error in report.get("errors", ()) if error["kind"] != "resolvability"]
    return bool(report.get("issues") or merge_errors)


def configuration(base_url: str, model: str, api: str) -> dict[str, Any]:
    """Return OpenClaw's configuration without channels, with one model provider."""
    models = [{"id": model, "name": model, "contextWindow": 128_000, "maxTokens": 4_096}]
    if api == "anthropic":
        base_url = base_url.removesuffix("/v1")
    provider = {"baseUrl": base_url, "apiKey": "${OPENAI_API_KEY}", "api": MODEL_APIS[api], "models": models}
    return {
        "gateway": {
            "mode": "local",
            "bind": "loopback",
            "auth": {"mode": "none"},  # Only this app can connect to the sandbox.
            "controlUi": {"enabled": False},
            "http": {"endpoints": {"chatCompletions": {"enabled": True}}},
        },
        "plugins": {"entries": {"admin-http-rpc": {"enabled": True}}},
        "models": {"mode": "replace", "providers": {"fleet": provider}, "catalogRefresh": {"enabled": False}},
        # Without a channel to speak in, a heartbeat would wake the program for nothing.
        "agents": {"defaults": {"model": {"primary": f"fleet/{model}"}, "heartbeat": {"every": "0m"}}},
        "channels": {},
        "memory": {"search": {"provider": "none"}},  # By keywords, which needs no embedding model.
        "skills": {"load": {"extraDirs": [f"{DIRECTORY}/skills"]}},
        "tools": {"web": {"fetch": {"useTrustedEnvProxy": True}}},  # The sandbox has no DNS.
        "update": {"checkOnStart": False},
    }


@app.task(serial=True, chat=True, timeout_s=TURN_S_MAX)
async def chat(ctx: Context, message: str) -> str:
    """Answer a message. Each thread is a session of OpenClaw; other messages share the main one with Telegram."""
    session = f"thread-{ctx.thread.id.encode().hex()}" if ctx.thread else "main"  # Its keys ignore case.

    async def converse(http: httpx.AsyncClient) -> str:
        body = {"model": "openclaw/main", "stream": True, "messages": [{"role": "user", "content": message}]}
        headers, text = {"x-openclaw-session-key": f"agent:main:{session}"}, ""
        async with http.stream("POST", "/v1/chat/completions", json=body, headers=headers) as response:
            if response.is_client_error:
                raise PermanentError(f"OpenClaw refused the message: {(await response.aread()).decode()}")
            async for line in response.raise_for_status().aiter_lines():
                chunk = json.loads(line.removeprefix("data:")) if line.startswith("data: {") else {}
                if "error" in chunk:  # OpenClaw has already retried. The cluster still waits out an outage or a quota.
                    raise PermanentError(f"OpenClaw could not answer: {chunk['error']['message']}")
                if delta := "".join(choice["delta"].get("content") or "" for choice in chunk.get("choices", ())):
                    await ctx.emit(delta)
                    text += delta
        return text

    try:
        return await claw.turn(ctx, converse)
    except WorkspaceTooLarge as error:
        logging.warning("%s", error)
        raise UserFacingError(FULL_TEXT, code="storage_full") from None


@claw.before_sleep
async def before_sleep(http: httpx.AsyncClient) -> datetime | bool:
    """Sleep if OpenClaw is idle, until shortly before its next cron job or heartbeat."""
    due_ms = (await call(http, "cron.status")).get("nextWakeAtMs")
    wake_time = datetime.fromtimestamp(due_ms / 1000, UTC) - WAKE_EARLY if due_ms else None
    if (wake_time and wake_time <= datetime.now(UTC)) or not await is_idle(http):
        return False
    return wake_time or True


async def is_idle(http: httpx.AsyncClient) -> bool:
    """Return whether OpenClaw has no work in progress."""
    answer = await call(http, "gateway.suspend.prepare", requestId="fleet")
    if is_ready := answer["status"] == "ready":
        await call(http, "gateway.suspend.resume", suspensionId=answer["suspensionId"])
    return bool(is_ready)


async def call(http: httpx.AsyncClient, method: str, **params: object) -> Any:
    """Call a method of OpenClaw's administration API."""
    response = await http.post("/api/v1/admin/rpc", json={"method": method, "params": params})
    return response.raise_for_status().json()["payload"]


def sign(text: str) -> str:
    """Return a signature that only this app can make."""
    return hmac.new(WEBHOOK_KEY.encode(), text.encode(errors="replace"), hashlib.sha256).hexdigest()


def webhook_query(user: str, token: str, owner: str) -> str:
    """Return the query of the address to which a bot's updates go."""
    return urlencode({"user": user, "owner": owner, "bot": sign(f"token {token}")[:16]})


class TelegramBots(Verifier):
    """Telegram returns the secret that OpenClaw gave it, which is the signature of the address's query."""

    async def verify(self, request: WebhookRequest) -> str:
        """Return the bot and the number of the update."""
        given = request.headers.get(SECRET_HEADER, "").encode(errors="replace")
        if not (WEBHOOK_KEY and hmac.compare_digest(given, sign(request.query_string).encode())):
            raise Forbidden("the secret token does not belong to this address")
        return f"{request.query_string} {request.json()['update_id']}"


@app.webhook("/telegram", verify=TelegramBots())
def receive_update(request: WebhookRequest) -> Submit | None:
    """Keep an update from the bot's owner as a task. Anybody can write to a bot, and a stranger must not wake it."""
    update = request.json()
    senders = [str(part["from"]["id"]) for part in update.values() if isinstance(part, dict) and "from" in part]
    if senders != [request.query["owner"]]:
        return None
    return Submit(telegram, {"query": request.query_string, "update": update}, user=request.query["user"])


@app.task(serial=True, timeout_s=TURN_S_MAX)
async def telegram(ctx: Context, query: str, update: dict[str, Any]) -> None:
    """Give OpenClaw an update, which it answers through its own connection to Telegram."""

    async def is_current() -> bool:
        token, owner = await ctx.secrets.get("telegram_token"), await ctx.secrets.get("telegram_user_id")
        return bool(token and owner and query == webhook_query(ctx.user, token, owner))

    # Changing either secret revokes the old address.
    if await ctx.step(Step("is_current", inputs=[query]), is_current):
        await claw.turn(ctx, forward_update, query, update)


async def forward_update(http: httpx.AsyncClient, query: str, update: dict[str, Any]) -> None:
    """Put an update into OpenClaw's stored queue, and wait for its answer, so that the checkpoint has that too."""
    for _ in range(POLLS_MAX):  # The listener can start later than the gateway.
        with suppress(httpx.TransportError):
            await http.get(f"{TELEGRAM_LISTENER}/healthz")
            break
        await asyncio.sleep(POLL_S)
    headers = {SECRET_HEADER: sign(query)}
    (await http.post(f"{TELEGRAM_LISTENER}/telegram-webhook", json=update, headers=headers)).raise_for_status()
    # OpenClaw seems idle until it takes the update, so ask twice. Longer work must not hold up a "/stop"; it goes on
    # after the turn, and OpenClaw resumes it from any checkpoint.
    was_idle = False
    for _ in range(POLLS_MAX):
        await asyncio.sleep(POLL_S)
        if (is_now_idle := await is_idle(http)) and was_idle:
            return
        was_idle = is_now_idle
