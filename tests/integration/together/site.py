"""Three machines with Consul behind HAProxy, set up as the guides say, and the services around them."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pyrage

from coordinator.api.records import ThreadEvent
from coordinator.client import ClusterClient, connect
from tests.integration.coordinator.apps.deployments.fleet import Deploying, Fleet, Host
from tests.integration.together.model import WORD_DELAY_S, Model
from tests.integration.together.network import OUTSIDE, PublicName, expose
from tests.support.servers.messaging import BOT_SECRET, BOT_TOKEN, BotApi
from tests.support.servers.notifications import Webhook
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import hosts, telephone
from tools.dev.proxies import Proxy
from worker_agent.examples import assistant
from worker_agent.testing import StandInModel

POOL = "gpt"
SLOTS = 3
FIRST_RELEASE = "Ada"
POLICY = f"""
[scaling.pools.{POOL}]
instances_max = 4
"""
SETTINGS = """
[discovery]
backend = "consul"

[backup]
url = "{backups}"
recipients = ["{recipient}"]
"""


class Site(Fleet):
    """Everything that runs. Only the first machine has the assistant's files."""

    client: ClusterClient
    proxy: Proxy

    def __init__(self, root: Path, *, consul: Path) -> None:
        super().__init__(root)
        self.public_name = PublicName(root)
        self.model = Model()
        self.bot = BotApi()
        self.exchange = telephone.Exchange()
        self.slack = Webhook(root / "slack")
        self.backups = root / "backups"
        self.backup_key = root / "backup.key"
        self._consul = consul
        self._app = self.first.current / "my_assistant"

    @contextmanager
    def running(self, haproxy: Path) -> Iterator[None]:
        """Set everything up. The machines' processes end with the namespace."""
        with ExitStack() as stack:
            provider = stack.enter_context(StandInModel(default=self.model.reply, word_delay_s=WORD_DELAY_S))
            for server in (self.bot, self.exchange, self.slack):
                stack.enter_context(server)
            slack_url = expose(self.slack.url)
            for host in self.hosts:
                self._start_consul(host)
                host.directory.mkdir()
                (host.directory / "worker.env").write_text(f"CLUSTER__ALERTS__CHANNELS__SLACK__URL={slack_url}\n")

            self._copy_assistant()
            self._start_first_machine(self._variables(provider))
            self.client = stack.enter_context(connect(config=self.first.config))
            self._add_machines()
            self.apply(POLICY)
            self.proxy = Proxy(haproxy, self.first.config, address=f"{OUTSIDE}:443")
            stack.enter_context(self.proxy.running("--certificate", str(self.public_name.pem)))
            yield

    def _variables(self, provider: StandInModel) -> dict[str, str]:
        return {
            "OPENAI_API_KEY": "sk-example",
            "OPENAI_BASE_URL": f"{expose(provider.url)}/v1",
            "PUBLIC_URL": telephone.PUBLIC_URL,
            "TELEGRAM_TOKEN": BOT_TOKEN,
            "TELEGRAM_SECRET": BOT_SECRET,
            "TELEGRAM_API_URL": expose(self.bot.url),
            "TWILIO_NUMBER": telephone.NUMBER,
            "TWILIO_ACCOUNT_SID": telephone.ACCOUNT_SID,
            "TWILIO_AUTH_TOKEN": telephone.AUTH_TOKEN,
            "TWILIO_API_URL": expose(self.exchange.url),
        }

    def _copy_assistant(self) -> None:
        shutil.copytree(Path(assistant.__file__).parent, self._app, ignore=shutil.ignore_patterns("__pycache__"))
        with (self._app / "__init__.py").open("a") as module:
            module.write(f"app.pool({POOL!r}, slots={SLOTS})\n")
        self.name_assistant(FIRST_RELEASE)

    def name_assistant(self, name: str) -> None:
        """Edit the system prompt. The model repeats the name, so each answer shows its release."""
        original = Path(assistant.memory.__file__).read_text()
        edited = original.replace("You are a personal assistant", f"You are {name}, a personal assistant")
        (self._app / "memory.py").write_text(edited)

    def deploy(self, *arguments: str, verb: str = "deploy") -> str:
        """Run `clusterctl deploy`, and return its output. The rehearsal and each worker import the libraries."""
        return Deploying(self.first, *arguments, verb=verb).finish(timeout_s=4 * WAIT_S)

    def read_thread(self, thread: str, *, user: str) -> list[ThreadEvent]:
        """Return all its events."""
        events: list[ThreadEvent] = []
        while True:
            after = events[-1].position if events else 0
            page = self.client.threads.read(thread, user=user, after=after).events
            if not page:
                return events
            events += page

    def _start_first_machine(self, variables: dict[str, str]) -> None:
        first = self.first
        with patch.dict(os.environ, variables):
            first.boot("--app", "my_assistant:app")
        first.wait_serving(2 * WAIT_S)
        (first.current / ".env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
        self.deploy("--env-file", ".env")

        key = pyrage.x25519.Identity.generate()
        self.backup_key.write_text(str(key))
        self.backups.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", self.backups], check=True)  # It must be another disk.
        assert first.stop() == 0
        with first.config.open("a") as config:
            config.write(SETTINGS.format(backups=self.backups, recipient=key.to_public()))
        first.boot()
        first.wait_serving(2 * WAIT_S)

    def _add_machines(self) -> None:
        first, *others = self.hosts
        token, _ = self.client.join_tokens.create(role="master", uses=len(others))
        for host in others:
            host.boot("--join", f"{first.host}:7201", "--token", token.encode())
        for host in others:
            host.wait_serving(2 * WAIT_S)
        self.wait_replicated()

    # Consul

    def _start_consul(self, host: Host) -> None:
        options = ["-server", "-bootstrap-expect=3", f"-bind={host.host}", f"-node={host.home.name}"]
        options += [f"-data-dir={host.home / 'consul'}", *(f"-retry-join={each.host}" for each in self.hosts)]
        with (host.home / "consul.log").open("a") as log:
            subprocess.Popen(hosts.on_host(host.number, str(self._consul), "agent", *options), stdout=log, stderr=log)

    def passing_in_consul(self, service: str) -> set[str]:
        """Return the ids of a service's daemons that pass all their checks in Consul."""
        url = f"http://127.0.0.1:8500/v1/health/service/{service}?passing"
        command = hosts.on_host(self.first.number, "curl", "-sS", url)
        entries: list[dict[str, Any]] = json.loads(subprocess.check_output(command))
        return {entry["Service"]["Meta"]["id"] for entry in entries}

    # Machines

    @property
    def leader(self) -> Host:
        """The leader's machine, which is also where instances start."""
        leader_id = wait_until(lambda: self.client.status().leader_id, "there is a leader")
        return next(host for host in self.hosts if host.master_id == leader_id)

    def cut_power(self, host: Host) -> None:
        """End a machine without a word."""
        hosts.cut_power(host.number)
        host.kill()

    def restore_power(self, host: Host) -> None:
        """Boot a machine with its disk."""
        hosts.set_link(host.number, "up")
        self._start_consul(host)
        host.boot()
        host.wait_serving(2 * WAIT_S)
