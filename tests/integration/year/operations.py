"""What the operator does, with the commands of the guides."""

from __future__ import annotations

import json
import shutil
import urllib.error
import urllib.request
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import coordinator
from tests.integration.year.site import Site
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

CURRENT_RELEASE = Path(coordinator.__file__).parents[1]
"""The code that this process runs."""

TOKEN_DAYS = 88
"""A token ends a few days after a visit of the operator, so that one visit falls into the week of its alert."""
TOKEN_NOTICE = timedelta(days=7)
CERTIFICATE_DAYS = 160
"""The default is more than two years."""
EXPECTED_ALERTS = ("cron_runs_missed", "cpu_usage")
"""The ends of their names. To cron, a jump is an outage. To an alert, a busy moment at a jump is a busy month."""


def clusterctl(*arguments: str | Path) -> str:
    """Run a command that must succeed, and return its output."""
    result = run_clusterctl(*arguments, timeout_s=3 * WAIT_S)
    assert result.returncode == 0, f"clusterctl {arguments}: {result.stdout}{result.stderr}"
    return result.stdout


def query(*arguments: str | Path) -> Any:
    """Run a command, and return its result as JSON."""
    return json.loads(clusterctl(*arguments, "-o", "json"))


@dataclass(frozen=True)
class Token:
    """A bearer token."""

    name: str
    secret: str
    expires: datetime


class Operator:
    """Runs the site."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._deployments = 0
        self._key = site.directory / "backup.key"
        self._tokens: list[Token] = []
        """The website's tokens. It uses the last."""
        self._forgotten_token: Token | None = None
        self.certificate_renewals = 0

    # Software

    def install(self, previous: Path) -> None:
        """Start the previous release."""
        site = self._site
        site.write_app(self._deployments)
        self._issue_own_certificate()
        for daemon_id in site.daemon_ids:
            role = "master" if daemon_id in site.cluster.master_ids else "worker"
            clusterctl("certs", "issue", "--role", role, "--id", daemon_id, "--days", str(CERTIFICATE_DAYS))
            site.install(daemon_id, previous)
        site.cluster.start()
        self._wait_serving()
        self._tokens.append(self._create_token("website-0"))
        self._forgotten_token = self._create_token("forgotten")

    def upgrade(self) -> None:
        """Restart one daemon after the other on the current release."""
        for daemon_id in self._site.daemon_ids:
            self._site.install(daemon_id, CURRENT_RELEASE)
            assert not self._site.cluster.stop([daemon_id])
            self._site.cluster.start([daemon_id])
            clusterctl("wait")
        self._wait_serving()

    def deploy(self) -> None:
        """Change the app, and deploy it."""
        before = self._app_versions()
        self._deployments += 1
        self._site.write_app(self._deployments)
        clusterctl("deploy")
        wait_until(lambda: not before & self._app_versions(), "every worker reports the new version")

    def _app_versions(self) -> set[str]:
        return {instance.app_version for pool in self._site.client.pools.list() for instance in pool.instances}

    def _wait_serving(self) -> None:
        def is_serving() -> bool:
            self._site.cluster.raise_if_dead()
            pools = self._site.client.pools.list()
            return any(pool.name == "gpt" and len(pool.instances) == 3 for pool in pools)

        wait_until(is_serving, "three workers run the app", 2 * WAIT_S)
        clusterctl("wait")

    # Data

    def wait_for_scheduled_backup(self, since: datetime) -> None:
        """Wait until the leader has finished a backup that began after some time."""

        def is_taken() -> bool:
            backups = query("backup", "list", self._site.directory / "backups")
            return any(each["taken_unix_ms"] >= 1000 * since.timestamp() for each in backups["backups"])

        wait_until(is_taken, "a scheduled backup")

    def restore_user(self, user: str, *, to: str) -> None:
        """Copy a user out of the newest scheduled backup."""
        clusterctl(
            "users", "restore", user, self._site.directory / "backups", "--identity", self._key, "--trust", "--to", to
        )

    def back_up(self) -> Path:
        """Take a backup by hand."""
        path = self._site.directory / "state.backup"
        clusterctl("backup", "create", path)
        clusterctl("backup", "verify", path)
        return path

    def lose_all_disks(self) -> None:
        """Kill every daemon, and delete its data."""
        for daemon_id in self._site.daemon_ids:
            self._site.cluster.kill(daemon_id)
        shutil.rmtree(self._site.data)

    def restore(self, backup: Path) -> None:
        """Create the cluster again. It is then on hold."""
        config = self._site.cluster.config_path
        clusterctl("restore", "masters", backup, "--config", config, "--all", "--user-state")
        self._site.cluster.start()
        self._site.cluster.wait_leader(WAIT_S)
        clusterctl("restore", "shards", backup, "--config", config)
        for old_backup in (self._site.directory / "backups").iterdir():  # The new cluster never deletes them.
            old_backup.unlink()

    def resume(self) -> None:
        """End the hold."""
        clusterctl("resume")
        self._wait_serving()

    def erase(self, user: str) -> None:
        """Erase a user, and wait until no file has their data."""
        clusterctl("users", "erase", user)
        assert not self._site.client.users.show(user).exists
        wait_until(lambda: not self._site.client.users.remains(user), f"the data of {user} has left the disks")

    # Credentials

    def renew_token_if_told(self) -> None:
        """Replace the website's token once the status names it, which must happen before it expires."""
        old = self._tokens[-1]
        assert self._call_gateway(old) == 200
        if old.expires - datetime.now(UTC) > TOKEN_NOTICE:
            return
        wait_until(lambda: any(f"token {old.name} expires" in each for each in self.problems()), "the token's alert")
        self._tokens.append(self._create_token(f"website-{len(self._tokens)}"))
        clusterctl("tokens", "revoke", old.name)
        wait_until(lambda: self._call_gateway(old) == 401, "the revoked token is refused")

    def check_forgotten_token(self) -> None:
        """Check that a token which nobody renews works at first, and is refused after its expiry."""
        token = self._forgotten_token
        if token is None:
            return
        time_left = token.expires - datetime.now(UTC)
        if time_left > 2 * TOKEN_NOTICE:
            assert self._call_gateway(token) == 200
        elif time_left < timedelta(0):
            assert self._call_gateway(token) == 401
            self._forgotten_token = None

    def renew_certificate_if_told(self) -> None:
        """Issue the operator's own certificate again when `status check` warns of it. The daemons renew theirs."""
        if "the certificate of this client expires" in clusterctl("status", "check", "-o", "json"):
            self._issue_own_certificate()
            self.certificate_renewals += 1

    @property
    def token_renewals(self) -> int:
        """How often the website got a new token."""
        return len(self._tokens) - 1

    def _issue_own_certificate(self) -> None:
        clusterctl("certs", "issue", "--role", "operator", "--id", "admin", "--days", str(CERTIFICATE_DAYS))

    def _create_token(self, name: str) -> Token:
        secret = clusterctl("tokens", "create", name, "--task", "chat", "--ttl", f"{TOKEN_DAYS}d").strip()
        token = Token(name=name, secret=secret, expires=datetime.now(UTC) + timedelta(days=TOKEN_DAYS))
        wait_until(lambda: self._call_gateway(token) == 200, "the gateway accepts the new token")
        return token

    def _call_gateway(self, token: Token) -> int:
        url = f"{self._site.gateway_url}/v1/threads?user=visitor"
        request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token.secret}"})
        try:
            with urllib.request.urlopen(request, timeout=WAIT_S) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    # Health

    def problems(self) -> list[str]:
        """Return what `clusterctl status` warns of."""
        return list(query("status").get("problems", []))

    def wait_for_clean_status(self) -> None:
        """Wait until `clusterctl status` has no problem, except for those that the campaign itself causes."""

        def find_real_problems() -> list[str]:
            return [each for each in self.problems() if not any(f"{name}," in each for name in EXPECTED_ALERTS)]

        try:
            wait_until(lambda: not find_real_problems(), "a status without problems")
        except AssertionError as error:
            error.add_note(clusterctl("status"))
            raise

    def wait_until_idle(self, *, allows_delayed: bool) -> None:
        """Wait until no task runs or waits. None may have failed."""
        client = self._site.client

        def is_idle() -> bool:
            queues = client.queues.list()
            is_busy = any(each.ready or each.blocked or each.running or each.silent_shards for each in queues)
            return not is_busy and (allows_delayed or not any(each.delayed for each in queues))

        try:
            wait_until(is_idle, "all tasks have ended", 2 * WAIT_S)
        except AssertionError as error:
            error.add_note(clusterctl("queues", "list"))
            raise
        assert not client.queues.dead().tasks, clusterctl("queues", "dead")
        assert not self._site.cluster.exited()
