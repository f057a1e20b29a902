"""The OpenClaw example, with the real program. The model is scripted, because the prompt is too long for ours.

A start takes most of a minute, so the tests share one user. The last one leaves the program starting.
"""

import json
import os
import re
import shutil
import uuid
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.client import TaskFailed, records
from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.servers.messaging import BOT_TOKEN, BotApi, post
from tests.support.servers.scripted_model import TOKENS, Json, Reply, call
from tests.support.threads import Chats, chat_cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import openclaw
from worker_agent.examples.models import ANTHROPIC_MODEL, OPENAI_MODEL
from worker_agent.examples.openclaw import CONFIG, FULL_TEXT, REJECTED_CONFIG, SECRET_HEADER, WAKE_EARLY
from worker_agent.testing import ModelRequest, StandInModel

pytestmark = [pytest.mark.models, pytest.mark.timeout(20 * WAIT_S)]  # The first run downloads 650 MB.

WAKE_S = 4 * WAIT_S
PUBLIC_URL = "https://claw.example"
OWNER, STRANGER = 7, 8
SKILL = "---\nname: expenses\ndescription: File an expense report\n---\nAsk for the receipt.\n"
APP_MODULE = """
import os
os.environ["CLAW_VERSION"] = "{version}"
from worker_agent.examples.openclaw import app
"""
LAUNCHER = """#!/bin/sh
if [ -e /workspace/locked ] && [ "$2" = patch ] && ! echo "$*" | grep -q -e --dry-run; then
    echo >> /tmp/failures
    [ "$(wc -l < /tmp/failures)" -gt 3 ] || {{ echo "the file is locked" >&2; exit 1; }}
fi
exec {program} "$@"
"""
"""Runs OpenClaw. If the user has a file `locked`, the first three merges of each start fail."""


def choose(request: ModelRequest) -> tuple[str, Reply]:
    """Answer "say:WORD" with the word in capitals, at the place WORD, and "at:TIME" with a new cron job.

    Answer "shell<COMMAND>" with that command's output.
    """
    sent = request.body["messages"]
    messages = [each for each in sent if "BEGIN_OPENCLAW_INTERNAL_CONTEXT" not in str(each["content"])[:80]]
    text = str([each for each in messages if each["role"] == "user"][-1]["content"])
    if command := re.search(r"shell<(.*)>", text):
        if messages[-1]["role"] == "tool":
            return "shell", f"Output: {messages[-1]['content']}"
        return "shell", [{**call("exec", command=command[1], yieldMs=120_000), "id": f"call{uuid.uuid4().hex}"}]
    if "Ring the bell" in text:
        return "bell", "Ring."
    if not (orders := re.findall(r"(say|at):(\w[\w:+-]*)", text)):
        return "other", "NO_REPLY"
    kind, value = orders[-1]
    if kind == "say":
        return value, f"You said {value.upper()} to me."
    if messages[-1]["role"] == "tool":
        return "scheduled", "Scheduled."
    job = {"schedule": {"kind": "at", "at": value}, "payload": {"kind": "agentTurn", "message": "Ring the bell"}}
    return "schedule", [{**call("tool_call", id="automations", args={"action": "add", "job": job}), "id": "call1"}]


@pytest.fixture(scope="module")
def bot() -> Iterator[BotApi]:
    with BotApi() as running:
        yield running


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None, bot: BotApi) -> Iterator[Chats]:
    address = bot.url.replace("http://127.0.0.1", "0.0.0.0")  # In a sandbox, 127.0.0.1 is the sandbox.

    def change(config: ClusterConfig) -> ClusterConfig:
        sandbox = SandboxSettings(allowed_hosts=(address,), read_only_paths=openclaw.directories())
        return replace(config, llm=replace(config.llm, model="scripted"), sandbox=sandbox)

    with pytest.MonkeyPatch.context() as patch:
        for name, value in openclaw.install().items():
            patch.setenv(name, value)
        patch.setenv("PUBLIC_URL", PUBLIC_URL)
        patch.setenv("OPENCLAW_WEBHOOK_KEY", "the operator's key")
        patch.setenv("TELEGRAM_API_URL", f"http://{address}")
        directory, app = tmp_path_factory.mktemp("cluster"), "worker_agent.examples.openclaw:app"
        with chat_cluster(directory, app, workers=3, change=change, step_grace_s=WAIT_S) as running:
            running.model.choose = choose
            running.cluster.client().secrets.set("telegram_token", BOT_TOKEN, user="ann")
            running.cluster.client().secrets.set("telegram_user_id", str(OWNER), user="ann")
            assert say(running, "hello", "first").result(WAKE_S) == "You said HELLO to me."
            wait_until(lambda: bot.webhook_url, "OpenClaw registers its webhook")
            yield running


def say(chats: Chats, word: str, thread: str) -> Any:
    return chats.cluster.client().threads.post("chat", f"say:{word}", user="ann", thread=thread)


def tasks(chats: Chats, name: str) -> list[records.TaskInfo]:
    """Return the user's tasks with a name, newest first. Each waking period of the program is a task too."""
    return list(chats.cluster.client().tasks.list(name=name, user="ann").tasks)


def holder(chats: Chats) -> str:
    return chats.cluster.client().tasks.handle(tasks(chats, "openclaw")[0].id).get().attempts[-1].instance_id


def deliver(chats: Chats, bot: BotApi, update: Json) -> int:
    """Post an update to the registered address, and wait for its task."""
    bot.webhook_url = bot.webhook_url.replace(PUBLIC_URL, chats.url())
    status = bot.post(update)
    for task in tasks(chats, "telegram"):
        chats.cluster.client().tasks.handle(task.id).result(WAKE_S)
    return status


def test_a_reply_is_streamed_into_its_thread_and_charged(chats: Chats) -> None:
    """The reader has the first words while the model is held, and the other thread is not in the prompt."""
    client = chats.cluster.client()
    chats.model.hold("stream")
    turn = say(chats, "stream", "second")
    for event in client.threads.follow("second", user="ann"):
        if event.type == "end" or (event.type == "draft" and event.text):
            assert event.text.startswith("You")
            break
    chats.model.release("stream")

    assert turn.result(WAIT_S) == "You said STREAM to me."
    assert "say:hello" not in json.dumps(chats.model.requests[-1])
    wait_until(lambda: client.quotas.usage("ann").accounts[0].usage.get("tokens_per_day", 0) >= 2 * TOKENS, "a charge")


def test_only_the_owner_speaks_through_telegram(chats: Chats, bot: BotApi) -> None:
    """A forgery, a stranger and a redelivery make no task, and no secret is in the stored directory."""
    before, update = len(tasks(chats, "telegram")), bot.message(OWNER, "say:telegram")
    body, address = json.dumps(update).encode(), bot.webhook_url.replace(PUBLIC_URL, chats.url())
    assert post(address, body, {SECRET_HEADER: "guess"})[0] == 403
    assert post(address.replace("user=ann", "user=bob"), body, {SECRET_HEADER: bot.webhook_secret})[0] == 403
    assert [deliver(chats, bot, each) for each in (bot.message(STRANGER, "say:evil"), update, update)] == [204] * 3

    assert bot.inbox(OWNER).get_nowait().text == "You said TELEGRAM to me."  # The task has waited for it.
    assert len(tasks(chats, "telegram")) == before + 1
    processes = psutil.Process(chats.cluster.process(holder(chats)).process_id).children(recursive=True)
    home = Path(f"/proc/{next(each.pid for each in processes if each.name().startswith('openclaw'))}/root/workspace")
    stored = b"".join(path.read_bytes() for path in home.rglob("*") if path.is_file())
    assert [each.encode() in stored for each in ("say:telegram", BOT_TOKEN, bot.webhook_secret)] == [True, False, False]


def test_a_changed_secret_revokes_the_address(chats: Chats, bot: BotApi) -> None:
    """The running program still trusts the former owner, but gets no more of their updates."""
    secrets = chats.cluster.client().secrets
    secrets.set("telegram_user_id", str(STRANGER), user="ann")
    try:
        deliver(chats, bot, bot.message(OWNER, "say:revoked"))
    finally:
        secrets.set("telegram_user_id", str(OWNER), user="ann")
    assert "say:revoked" not in json.dumps(chats.model.requests)


def test_a_cron_job_fires_after_a_sleep(chats: Chats, bot: BotApi) -> None:
    """The agent schedules a reminder, and its worker stops. Only the timer wakes it, and it speaks on Telegram."""
    due = datetime.now(UTC).replace(microsecond=0) + WAKE_EARLY + timedelta(seconds=WAIT_S / 3)
    deliver(chats, bot, bot.message(OWNER, f"at:{due.isoformat()}"))

    awake = chats.cluster.client().tasks.handle(tasks(chats, "openclaw")[0].id)
    chats.cluster.restart(holder(chats))
    assert 0 < awake.result(WAIT_S) <= 1000 * (due - WAKE_EARLY).timestamp()  # Its heartbeat can be earlier.

    while "Ring." not in bot.next(OWNER, WAKE_EARLY.total_seconds() + WAIT_S).text:
        pass  # These are about the tool call.
    wait_for_instances(chats.cluster)


def test_each_message_is_remembered_once_after_the_worker_and_its_disk_are_lost(chats: Chats) -> None:
    """The worker dies in the second turn, when the third has been acknowledged."""
    say(chats, "one", "third").result(WAKE_S)
    chats.model.hold("two")
    say(chats, "two", "third")
    last = say(chats, "three", "third")
    chats.model.wait_held("two")
    with chats.killed(worker := holder(chats)):
        shutil.rmtree(chats.cluster.directory / "data" / worker)
        assert last.result(WAKE_S) == "You said THREE to me."

    [prompt] = [text for each in chats.model.requests if "say:three" in (text := json.dumps(each["messages"]))]
    assert re.findall(r"say:\w+|You said \w+", prompt) == [
        *("say:one", "You said ONE"),
        *("say:two", "You said TWO"),
        "say:three",
    ]


def shell(chats: Chats, command: str) -> str:
    """Have the agent run a command, and return its output."""
    turn = chats.cluster.client().threads.post("chat", f"shell<{command}>", user="ann", thread=uuid.uuid4().hex)
    return str(turn.result(WAKE_S)).removeprefix("Output:").strip()


def on_files(chats: Chats, script: str) -> str:
    """Put the program to sleep, and run a script on its files."""
    result = chats.cluster.client().residents.run("openclaw", ["sh", "-c", script], user="ann")
    assert result.exit_status == 0, result.stderr
    return result.stdout


def stored_config(chats: Chats) -> Any:
    return json.loads(on_files(chats, f"cat {CONFIG}"))


def test_a_shell_result_has_only_the_commands_output(chats: Chats) -> None:
    assert shell(chats, "echo hello") == "hello"


def test_a_users_settings_and_second_agent_outlast_a_start(chats: Chats, bot: BotApi) -> None:
    """The operator's settings win, and the main agent goes on answering in threads and on Telegram."""
    shell(chats, "openclaw config set agents.defaults.userTimezone Asia/Tokyo")
    shell(chats, "openclaw agents add work --non-interactive --workspace /workspace/work")
    assert say(chats, "still", "settings").result(WAKE_S) == "You said STILL to me."
    config = stored_config(chats)
    config["gateway"]["port"] = 1234
    del config["bindings"]  # As for a user who has added the agent before the bot.
    config["channels"]["telegram"]["allowFrom"].append(str(STRANGER))
    on_files(chats, f"cat > {CONFIG} <<'END'\n// This comment is valid JSON5.\n{json.dumps(config)}\nEND")

    deliver(chats, bot, bot.message(OWNER, "say:again"))
    while "AGAIN" not in bot.next(OWNER, WAIT_S).text:
        pass
    config = stored_config(chats)
    assert (config["agents"]["defaults"]["userTimezone"], "work" in config["agents"]["entries"]) == ("Asia/Tokyo", True)
    assert config["channels"]["telegram"]["allowFrom"] == [str(OWNER)]
    assert not on_files(chats, f"grep -rlF -e {BOT_TOKEN} -e {bot.webhook_secret} .; true")


def test_an_error_inside_the_stream_fails_the_turn(chats: Chats) -> None:
    """OpenClaw has answered with status 200 before the model refuses."""
    chats.model.fail("refused", 400)
    with pytest.raises(TaskFailed, match="OpenClaw could not answer: 400"):
        say(chats, "refused", "fourth").result(WAKE_S)


@pytest.mark.parametrize(
    ("name", "api"), [(f"openai:{OPENAI_MODEL}", "responses"), (f"anthropic:{ANTHROPIC_MODEL}", "messages")]
)
def test_it_uses_the_api_of_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bubblewrap: None, name: str, api: str
) -> None:
    def change(config: ClusterConfig) -> ClusterConfig:
        sandbox = SandboxSettings(read_only_paths=openclaw.directories())
        return replace(config, llm=replace(config.llm, model=name), sandbox=sandbox)

    with StandInModel(default="Hello from the model.") as model:
        for variable, value in (model.environment | openclaw.install()).items():
            monkeypatch.setenv(variable, value)
        with app_cluster(tmp_path, "worker_agent.examples.openclaw:app", workers=1, change=change) as cluster:
            for _ in range(2):
                turn = cluster.client().threads.post("chat", "hi", user="ann", thread="a")
                assert turn.result(WAKE_S) == "Hello from the model."
    assert ({each.api for each in model.requests}, model.refusals) == ({api}, [])


@pytest.fixture(scope="module")
def older(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None) -> Iterator[Chats]:
    """A worker on the older of two versions, with a shared skill and a small limit on files."""
    directory, installed = tmp_path_factory.mktemp("older"), tmp_path_factory.mktemp("installed")
    for version in (openclaw.OLDER_VERSION, openclaw.VERSION):
        variables = openclaw.install(version)
        launcher = installed / version / "bin/openclaw"
        launcher.parent.mkdir(parents=True)
        launcher.write_text(LAUNCHER.format(program=Path(variables["CLAW_DIRECTORY"], version, "bin/openclaw")))
        launcher.chmod(0o755)
    (installed / "skills/expenses").mkdir(parents=True)
    (installed / "skills/expenses/SKILL.md").write_text(SKILL)
    (directory / "claw.py").write_text(APP_MODULE.format(version=openclaw.OLDER_VERSION))

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            llm=replace(config.llm, model="scripted"),
            sandbox=SandboxSettings(read_only_paths=(str(installed), *openclaw.directories())),
            workspace=replace(config.workspace, bytes_max=50 << 20),
        )

    with pytest.MonkeyPatch.context() as patch:
        for name, value in (variables | {"CLAW_DIRECTORY": str(installed), "PUBLIC_URL": ""}).items():
            patch.setenv(name, value)
        with chat_cluster(directory, "claw:app", workers=1, change=change) as running:
            running.model.choose = choose
            yield running


def deploy(chats: Chats, version: str) -> None:
    (chats.cluster.directory / "claw.py").write_text(APP_MODULE.format(version=version))
    clusterctl(chats.cluster, "releases reload --grace 0")
    wait_until(lambda: chats.cluster.client().residents.get("openclaw", user="ann").state == "asleep", "it sleeps")


def test_a_user_keeps_their_history_and_settings_through_an_upgrade_and_a_rollback(older: Chats) -> None:
    assert say(older, "before", "upgrade").result(WAKE_S) == "You said BEFORE to me."
    output = shell(older, "openclaw config set agents.defaults.userTimezone Asia/Tokyo; openclaw --version")
    assert openclaw.OLDER_VERSION in output
    for version in (openclaw.VERSION, openclaw.OLDER_VERSION):
        deploy(older, version)
        assert openclaw.VERSION in shell(older, "openclaw --version")
    say(older, "after", "upgrade").result(WAKE_S)
    assert "say:before" in json.dumps(older.model.requests[-1])
    assert "Asia/Tokyo" in shell(older, f"cat {CONFIG}")


def test_a_shared_skill_is_offered_and_cannot_be_changed(older: Chats) -> None:
    assert "Read-only" in shell(older, f"touch {os.environ['CLAW_DIRECTORY']}/skills/expenses/SKILL.md")
    assert "File an expense report" in json.dumps(older.model.requests[-1])


def test_a_full_user_is_told_and_the_message_is_undone(older: Chats) -> None:
    with pytest.raises(TaskFailed, match=FULL_TEXT):
        shell(older, "truncate -s 60M large")
    assert "No such file" in shell(older, "ls large")


def test_an_invalid_file_is_repaired_or_else_replaced_by_that_of_the_last_start(older: Chats) -> None:
    shell(older, "openclaw config set agents.defaults.userTimezone Europe/Oslo")
    for damage in ("sed -i '1s/{/{nonsense: 1,/'", "echo '{nonsense' >"):
        on_files(older, f"rm -f {REJECTED_CONFIG}; {damage} {CONFIG}")
        assert "Europe/Oslo" in shell(older, f"grep nonsense {REJECTED_CONFIG} && grep userTimezone {CONFIG}")


def test_a_passing_error_costs_the_user_no_setting(older: Chats) -> None:
    shell(older, "openclaw config set agents.defaults.userTimezone Africa/Cairo")
    on_files(older, f"rm -f {REJECTED_CONFIG}; touch locked")
    with pytest.raises(TaskFailed, match="the file is locked"):
        shell(older, "true")
    assert "Africa/Cairo" in on_files(older, f"rm locked; test ! -e {REJECTED_CONFIG} && cat {CONFIG}")
