"""Follow the assistant's guide on `clusterctl dev`, with a local Bot API server."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON
from coordinator.client import connect
from coordinator.common.rpc.locator import quickstart_config
from coordinator.local.local_cluster import make_config
from coordinator.local.ports import free_ports
from tests.support.providers import openai_environment
from tests.support.samples import block
from tests.support.servers.mail import MailServers, running_mail_servers
from tests.support.servers.messaging import BOT_TOKEN, BotApi, Sent
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import models
from tools.dev.environment import ROOT
from worker_agent.testing import StandInModel, ToolCall

ANN = 7
TO_OPUS = """import av, sys
with av.open(sys.argv[1]) as source, av.open(sys.argv[2], "w") as target:
    stream = target.add_stream("libopus", rate=48_000)
    for frame in [*source.decode(audio=0), None]:
        target.mux(stream.encode(frame))"""


def shell(script: str, typed: str = "") -> str:
    return subprocess.check_output(["bash", "-ec", script], input=typed, text=True, timeout=WAIT_S)


def ask(bot: BotApi, text: str) -> Sent:
    assert bot.post(bot.message(ANN, text)) == 200
    return bot.next(ANN, 3 * WAIT_S)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home directory whose quickstart has free ports."""
    for name in [name for name in os.environ if name.startswith(("CLUSTER_", "XDG_STATE_HOME"))]:
        monkeypatch.delenv(name)
    config, gateway = make_config(1, 1), f"127.0.0.1:{free_ports(1)[0]}"
    workers = (replace(config.workers[0], gateway_address=gateway),)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    placement = replace(config.placement, shards=4, replicas=1)
    save_directory(quickstart_config().parent, replace(config, workers=workers, placement=placement))
    (tmp_path / "gateway").write_text(gateway)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path


@contextmanager
def linked_assistant(home: Path, variables: dict[str, str]) -> Iterator[BotApi]:
    """Start the assistant, and link Ann's Telegram account."""
    start = block("agents/assistant.md", "Start it").replace("clusterctl dev", "exec clusterctl dev")
    with BotApi() as bot, (log := home / "terminal.log").open("w") as terminal:
        variables = os.environ | variables | {"TELEGRAM_TOKEN": BOT_TOKEN, "TELEGRAM_API_URL": bot.url, "no_proxy": "*"}
        dev = subprocess.Popen(["bash", "-ec", start], env=variables, stdout=terminal, stderr=terminal)
        try:
            wait_until(lambda: "Ctrl-C stops" in log.read_text() or dev.poll() is not None, "the cluster runs")
            assert dev.poll() is None
            for reply in ("This address is now linked to ann.", "This address is already linked to ann,"):
                code = shell(block("agents/assistant.md", "Add Telegram")).strip().partition("?start=")[2]
                assert ask(bot, f"/start {code}").text.startswith(reply)
            yield bot
        finally:
            dev.terminate()
            dev.wait(WAIT_S)
            sys.stdout.write(log.read_text())


def mail_variables(mail: MailServers) -> dict[str, str]:
    """Allow and trust the local servers. Their CA is copied, because handlers cannot read a directory with keys."""
    mailbox = mail.mailbox("")
    return {"MAIL_SERVERS": f"{mailbox.imap} {mailbox.smtp}", "SSL_CERT_FILE": shutil.copy(mail.ca_file, os.getcwd())}


@pytest.fixture
def mail() -> Iterator[MailServers]:
    """Request this before `home`, which would hide the cache and have Dovecot downloaded again."""
    with running_mail_servers() as servers:
        yield servers


@pytest.mark.full
@pytest.mark.cpu_bound  # Several new processes import the assistant's libraries before it answers.
def test_the_assistant_answers_speaks_first_and_asks_before_it_sends_mail(
    bubblewrap: None, mail: MailServers, home: Path
) -> None:
    with (
        StandInModel() as model,
        linked_assistant(home, openai_environment(model) | mail_variables(mail)) as bot,
        connect() as cluster,
    ):
        model.script += [ToolCall("shell", {"command": "echo $((6 * 7))"}), "Done."]
        assert ask(bot, "What is 6 times 7?").text == "Done."
        assert model.requests[-1].parts[-1].text == "42\n[exit status 0]"
        assert cluster.schedules.get("heartbeat", user="ann").at  # It sleeps for two hours.
        assert cluster.schedules.get("daily_summary", user="ann").cron == "0 0 * * *"
        model.script += [ToolCall("remind", {"text": "Call Bob", "in_minutes": 0.01}), "Set."]
        assert {ask(bot, "Remind me.").text, bot.next(ANN).text} == {"Set.", "Reminder: Call Bob"}

        model.script.append("Hello, Bob.")
        over_http = block("agents/assistant.md", "Use another chat client")
        printed = shell(over_http.replace("127.0.0.1:7501", (home / "gateway").read_text()))
        assert printed.count("Hello, Bob.") == 2  # The reply, and the thread.

        mailbox = mail.mailbox("ann@gmail.com")
        servers = json.dumps({"imap": mailbox.imap, "smtp": mailbox.smtp})
        commands = block("agents/assistant.md", "Give it your mail").replace('"}', f'", {servers[1:]}')
        for _ in range(2):
            assert "Connected to ann@gmail.com." in shell(commands, mailbox.password)
        draft = ToolCall("send_mail", {"to": "bob@example.com", "subject": "Lunch", "text": "Tomorrow?"})
        model.script += [draft, "Sent it."]
        question = ask(bot, "Write to Bob.")
        assert question.text.startswith("Send this mail?\nTo: bob@example.com\nSubject: Lunch\n\nTomorrow?")
        assert ask(bot, "yes").text == ANSWER_NEEDS_BUTTON
        assert not mail.sent
        bot.post(bot.press(ANN, question.buttons[0]))
        assert bot.next(ANN).text == "Sent it."
        assert [each["To"] for each in mail.sent] == ["bob@example.com"]


@pytest.fixture
def real_models() -> Iterator[dict[str, str]]:
    """The variables for llama.cpp, Whisper and Piper. Request this before `home`, which would hide their cache."""
    with models.llama_server() as url:
        speech = models.speech_variables()
        speech["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
        yield speech | {"OPENAI_BASE_URL": url, "CLUSTER__LLM__REPLY_TOKENS_MAX": "32"}


@pytest.mark.models
@pytest.mark.timeout(30 * WAIT_S)  # The first run downloads and converts the models.
def test_a_real_model_answers_text_and_voice(real_models: dict[str, str], home: Path) -> None:
    """The model is too small to choose tools."""
    wav, ogg, variables = home / "question.wav", home / "question.ogg", os.environ | real_models
    piper = [sys.executable, "-m", "piper", "-m", variables["PIPER_VOICE"], "-f", str(wav)]
    subprocess.run(piper, input=b"Tell me, what is the capital of France?", env=variables, check=True)
    subprocess.run([sys.executable, "-c", TO_OPUS, wav, ogg], env=variables, check=True)
    with linked_assistant(home, real_models) as bot:
        replies = [ask(bot, text) for text in ("My dog is called Biscuit.", "What is my dog called?")]
        bot.post(bot.message(ANN, voice=bot.file(ogg.read_bytes())))
        replies += [bot.next(ANN, 3 * WAIT_S) for _ in range(3)]
        sys.stdout.write(f"{[each.text or len(each.file) for each in replies]}\n")
    assert "Biscuit" in replies[1].text
    assert "France" in replies[2].text
    assert any("Paris" in each.text for each in replies[3:])
    assert any(each.file.startswith(b"RIFF") for each in replies[3:])
