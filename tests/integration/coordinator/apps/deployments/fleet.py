"""Machines of `clusterctl serve` on the hosts of `run_on_hosts`, their operator, and users who stream from them."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import httpx

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.local.daemons import program
from tests.support.apps import released
from tests.support.cluster import unique_name
from tests.support.forking import run_clusterctl
from tests.support.serving import Served
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import hosts

APP = "shop:app"
USERS = 6
BATCH_TASKS = 12


class Host(Served):
    """A machine with libraries of its own. Its working directory is a link, at first to an empty directory."""

    def __init__(self, root: Path, number: int) -> None:
        self.home = root / f"h{number}"
        self.libraries = self.home / "site-packages"
        self.libraries.mkdir(parents=True)
        self.current = self.home / "current"
        (self.home / "empty").mkdir()
        self.current.symlink_to("empty")
        self.number = number
        python_path = f"{self.libraries}:{os.environ['PYTHONPATH']}"
        prefix = hosts.on_host(number, "env", f"PYTHONPATH={python_path}", f"PWD={self.current}")
        super().__init__(self.home / "fleet", f"10.9.0.{number}", prefix)

    @property
    def worker_id(self) -> str:
        return str(json.loads((self.directory / "serve.json").read_text())["worker"])

    @property
    def master_id(self) -> str:
        return str(json.loads((self.directory / "serve.json").read_text())["master"])

    def boot(self, *arguments: str) -> None:
        self.start("--host", self.host, *arguments, cwd=self.current)

    def signal_all(self, number: int) -> None:
        """Signal every process of the machine, including its instances and handlers."""
        hosts.signal_all(self.number, number)

    def install(self, library: str, version: str) -> None:
        """Put an empty library on the machine, with the files that pip would write."""
        for old in self.libraries.glob(f"{library}-*"):
            shutil.rmtree(old)
        metadata = self.libraries / f"{library}-{version}.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text(f"Name: {library}\nVersion: {version}\n")
        (metadata / "RECORD").write_text(f"{library}.py,,\n")
        (self.libraries / f"{library}.py").touch()


class Deploying:
    """A running `clusterctl deploy`, on the operator's host, with a machine's files."""

    def __init__(self, host: Host, *arguments: str, verb: str = "deploy") -> None:
        self._log = host.home / f"{unique_name('deploy')}.log"
        command = [str(program("clusterctl")), "--config", str(host.config), *verb.split(), *arguments]
        variables = os.environ | {"PYTHONPATH": f"{host.libraries}:{os.environ['PYTHONPATH']}"}
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=host.current, env=variables)

    @property
    def said(self) -> str:
        return " ".join(self._log.read_text().split())

    def wait_for(self, text: str) -> None:
        wait_until(lambda: text in self.said or self.process.poll() is not None, f"{text!r} in {self._log}")
        assert text in self.said, self.said

    def finish(self, status: int = 0, *, timeout_s: float = WAIT_S) -> str:
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout_s)
        self.process.kill()
        assert self.process.wait() == status, f"status {self.process.returncode}: {self.said}"
        return self.said


class Turn(NamedTuple):
    user: str
    started_s: float
    word: str


class Load:
    """Users who stream one turn after another over TLS. No request is retried."""

    def __init__(self, first: Host) -> None:
        self.gateways = [first]
        self.allows_retractions = False
        """An attempt that is lost with its machine takes back its last output."""
        self.failures: list[str] = []
        self.turns: list[Turn] = []
        self._is_done = threading.Event()
        self._tls = ssl.create_default_context(cafile=first.directory / "certificates" / "authority.crt")
        self._token = (first.directory / "token").read_text()
        self._users = [threading.Thread(target=self._chat, args=(f"user-{n}",), daemon=True) for n in range(USERS)]
        for user in self._users:
            user.start()

    def stop(self) -> None:
        self._is_done.set()
        for user in self._users:
            user.join()

    def _chat(self, user: str) -> None:
        for number in itertools.count():
            if self._is_done.wait(0.1):
                return
            gateways = self.gateways
            address = f"{gateways[number % len(gateways)].host}:7501"
            started_s = time.monotonic()
            try:
                self.turns.append(Turn(user, started_s, self.stream(address, user)))
            except (httpx.HTTPError, AssertionError, KeyError) as error:
                self.failures.append(f"{time.strftime('%X')} {user} at {address}: {error!r}")

    def stream(self, address: str, user: str) -> str:
        """Require a whole stream from a gateway, and return the word of the code that has ended it."""
        with httpx.Client(verify=self._tls, timeout=WAIT_S, trust_env=False) as http:
            response = http.post(
                f"https://{address}/v1/tasks/talk",
                params={"user": user},
                json={},
                headers={"Authorization": f"Bearer {self._token}", "Accept": "text/event-stream"},
                extensions={"sni_hostname": "localhost"},
            )
        lines = response.text.splitlines()
        assert "event: done" in lines, response.text
        if "event: retract" in lines:
            assert self.allows_retractions, response.text
        else:
            assert lines.count("event: output") == released.OUTPUTS, response.text
        last = [line for line in lines if line.startswith("data: ")][-1]
        return str(json.loads(last.removeprefix("data: "))["result"])

    def words_since(self, since_s: float) -> set[str]:
        """Wait until each user has had another turn. Return the words of all turns that began after a time."""
        now_s = time.monotonic()

        def have_all_talked() -> bool:
            assert not self.failures, self.failures[:USERS]
            return len({turn.user for turn in self.turns if turn.started_s > now_s}) == USERS

        wait_until(have_all_talked, "every user has a turn")
        return {turn.word for turn in self.turns if turn.started_s > since_s}

    @contextmanager
    def without(self, host: Host) -> Iterator[None]:
        """Avoid the gateway of a machine that is about to fail, as its connections would fail with it."""
        gateways = self.gateways
        self.gateways = [each for each in gateways if each is not host]
        self.words_since(0)
        self.allows_retractions = True
        yield
        self.words_since(0)
        self.allows_retractions = False
        self.gateways = gateways


class Fleet:
    """Three machines. Only the first has the app's files, and each version of those returns another word."""

    client: ClusterClient
    load: Load

    def __init__(self, root: Path) -> None:
        self.root = root
        self.hosts = [Host(root, number) for number in (1, 2, 3)]
        self.model_url = ""

    @property
    def first(self) -> Host:
        return self.hosts[0]

    def write(self, word: str, addition: str = "") -> None:
        """Put a version into a new directory, and point the first machine's link at it."""
        source = Path(released.__file__).read_text()
        source = source.replace('"WORD"', repr(word)).replace('"HOLD_FILE"', repr(str(self.root / f"{word}.hold")))
        directory = self.first.home / "versions" / word
        directory.mkdir(parents=True)
        (directory / "shop.py").write_text(source + addition)
        (self.first.home / "next").symlink_to(directory)
        (self.first.home / "next").replace(self.first.current)

    @contextmanager
    def holding(self, word: str) -> Iterator[None]:
        """Keep new processes of a version in their startup hook."""
        file = self.root / f"{word}.hold"
        file.touch()
        try:
            yield
        finally:
            file.unlink()

    def begin(self, word: str, *arguments: str) -> Deploying:
        self.write(word)
        return Deploying(self.first, *arguments)

    def clusterctl(self, *arguments: str | Path) -> str:
        done = run_clusterctl("--config", self.first.config, *arguments, merges_output=True)
        assert done.returncode == 0, done.stdout
        return done.stdout

    def apply(self, policy: str) -> None:
        (self.root / "policy.toml").write_text(policy)
        self.clusterctl("config", "apply", self.root / "policy.toml")

    def scale(self, size: int) -> None:
        """Give pool chat this many instances, counting the machines' workers."""
        self.apply(f"[scaling.pools.chat]\ninstances_min = {size}\ninstances_max = {size}\n")
        self.wait_for_instances(size)

    def wait_for_instances(self, size: int) -> None:
        wait_until(lambda: len(self.instances("serving")) == size, f"{size} instances serve")

    def releases(self) -> records.AppReleases:
        (app,) = self.client.deployments.list()
        return app

    def instances(self, state: str, pool: str = "chat") -> set[str]:
        return {each.id for each in self.releases().instances if each.state == state and pool in each.pools}

    def problems(self) -> str:
        return "\n".join(self.client.status().problems)

    def run_batch(self, expected: str, name: str = "word") -> set[str]:
        """Require a result of several tasks at once, and return the instances that ran them."""
        users = [unique_name("ann") if number % 2 else "" for number in range(BATCH_TASKS)]
        instance_ids = set()
        for task in [self.client.tasks.submit(name, {}, user=user) for user in users]:
            result = task.result(WAIT_S)
            instance_id = task.get().attempts[-1].instance_id
            assert result == expected, f"{instance_id} returned {result!r} instead of {expected!r}"
            instance_ids.add(instance_id)
        return instance_ids

    def expect(self, expected: str, name: str = "word") -> None:
        """Require a result of every task, until each serving instance has run one."""
        seen: set[str] = set()

        def have_all_run() -> bool:
            seen.update(self.run_batch(expected, name))
            return seen >= self.instances("serving")

        wait_until(have_all_run, f"every instance returns {expected!r}")

    def wait_replicated(self) -> None:
        def is_replicated() -> bool:
            status = self.client.status()
            return status.copies_min == len(self.hosts) and status.master_failures_survived == 1

        wait_until(is_replicated, "every machine votes and has every shard", 2 * WAIT_S)
