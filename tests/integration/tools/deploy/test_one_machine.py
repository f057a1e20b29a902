"""Run the guide to `clusterctl serve` on Debian machines with their own systemd, from one machine to three and back."""

from __future__ import annotations

import os
import shlex
import sys
import sysconfig
from itertools import count
from pathlib import Path
from urllib.parse import urlencode

import pyrage
import pytest
from twilio.request_validator import RequestValidator

from tests.integration.tools.deploy.hosts import INSTALL_S, SYSTEM_PATH, Host, Network, checkout
from tests.integration.tools.docs.reader import EXAMPLE_APP
from tests.support.samples import block, blocks
from tests.support.terminal import search_path

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(INSTALL_S)]

CONFIG = "export CLUSTER_CONFIG=~/.local/state/coordinator/serve/cluster.toml"
CHAT = """clusterctl tasks submit chat --user ann --args '{"message": "again"}' --wait"""
_APP_WITH_A_VARIABLE = """import os
from worker_agent import App, Context

app = App()
GREETING = os.environ["GREETING"]

@app.task
async def greet() -> str:
    return GREETING

@app.task
async def order(ctx: Context) -> None:
    await ctx.step(os.environ.get("STEP", "charge"), str, 1)
    await ctx.wait_for("approval")
"""
_PUBLIC_APP = """from worker_agent import App, Context
from worker_agent.webhooks import Submit, Twilio, WebhookRequest

app = App()

@app.task
async def talk(ctx: Context) -> None:
    await ctx.emit("first words")
    await ctx.wait_for("never")

@app.task
async def note(ctx: Context, text: str) -> None:
    await ctx.state.put("note", text)

@app.webhook("/sms", verify=Twilio("hush", url="https://agent.example.com"))
def sms(request: WebhookRequest) -> Submit:
    return Submit(note, {"text": request.form["Body"]}, user="ann")
"""
# Pebble checks the name on the real ports. One global option sends Caddy to it, instead of Let's Encrypt.
_PEBBLE = """
cd /srv; echo "127.0.0.1 agent.example.com" >> /etc/hosts
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -addext subjectAltName=DNS:localhost \\
    -keyout pebble.key -out pebble.crt
echo '{"pebble": {"listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
    "certificate": "/srv/pebble.crt", "privateKey": "/srv/pebble.key"}}' > pebble.json
systemd-run -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config /srv/pebble.json
"""
_USE_PEBBLE = "{\nacme_ca https://localhost:14000/dir\nacme_ca_root /srv/pebble.crt\n}\n"
_PREPARE = """
ip route add default dev host0
id {user} || useradd -m -g users -s /bin/bash {user}
cp -rT /srv/ssh ~{user}/.ssh; chown -R {user} ~{user}/.ssh; cp /srv/my_agent.py ~{user}
rm -f /run/nologin; systemctl start ssh
"""


class Account:
    """A login over ssh on a new machine, with the agent in its home directory."""

    def __init__(self, network: Network, name: str, user: str, packages: str, keys_of: Account | None = None) -> None:
        self.host: Host = network.add(name, checkout())
        self._user = user
        if packages:
            with self.host.online():
                self.host.run(f"apt-get update; apt-get install -y --no-install-recommends {packages}")
            self.host.run("systemctl reload dbus")  # It has not seen the new accounts.
        variables = {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
        variables["PATH"] = f"{search_path()}:{SYSTEM_PATH}"
        self.host.write("/etc/environment", "".join(f"{name}={value}\n" for name, value in variables.items()))
        self.host.write("/etc/systemd/system/fleet.service.d/env.conf", "[Service]\nEnvironmentFile=/etc/environment\n")
        self.host.write("/srv/my_agent.py", EXAMPLE_APP)
        self.host.write("/srv/ssh/config", "StrictHostKeyChecking accept-new\nLogLevel ERROR\n")
        if keys_of:
            self.host.write("/srv/ssh/id_ed25519", keys_of.host.run("cat /srv/ssh/id_ed25519"))
        else:
            self.host.run("ssh-keygen -qt ed25519 -N '' -f /srv/ssh/id_ed25519")
        self.host.run("cd /srv/ssh; chmod 600 id_ed25519; ssh-keygen -yf id_ed25519 > authorized_keys")
        self.host.run(_PREPARE.format(user=user))

    def run(self, script: str, status: int = 0) -> str:
        """Run a script in a session of its own, and return its output."""
        command = shlex.join(["bash", "-eo", "pipefail", "-c", script])
        return self.host.run(
            f"ssh -F /srv/ssh/config -i /srv/ssh/id_ed25519 {self._user}@localhost {shlex.quote(command)}", status
        )


def test_the_guide_under_systemd(network: Network) -> None:
    """The service keeps the data of the first run through a restart, a crash and a boot, and other machines join it."""
    first, messages = Account(network, "first", "ann", "libpam-systemd polkitd"), count(1)

    def check_chat() -> None:
        assert f"Message {next(messages)}" in first.run(f"{CONFIG}; clusterctl wait; {CHAT}")

    serve, call = blocks("deploy/serve.md", "Start on one machine")
    said = first.run(
        f"set -m; {serve.strip()} &> log &\n"
        "until grep -q 'clusterctl status' log; do kill -0 $! || { cat log; exit 1; }; sleep 0.2; done\n"
        f"{call}\nkill -INT $!; wait $!"
    )
    assert f"Message {next(messages)}" in said
    assert "ONE copy" in first.run(block("deploy/serve.md", "Install it as a service"))
    check_chat()
    first.run("systemctl --user restart fleet")
    check_chat()
    process_id = first.run("systemctl --user show --value -p MainPID fleet").strip()
    first.run(f"kill -KILL {process_id}")
    first.host.wait_for(f"pgrep -fu ann 'clusterctl [s]erve' | grep -vx {process_id}")
    check_chat()
    # As at boot, logind starts the account's services although nobody has logged in.
    first.host.run("systemctl stop systemd-logind user@$(id -u ann); ! pgrep -fu ann 'clusterctl [s]erve'")
    first.host.run("rm -r /run/systemd/users; systemctl start systemd-logind")
    first.host.wait_for("curl -f localhost:7401/health/ready")
    check_chat()

    second = Account(network, "second", "root", "", first)
    third = Account(network, "third", "ann", "libpam-systemd", first)
    create, join = block("deploy/serve.md", "Add machines").splitlines()
    join = join.replace("...", first.run(f"{CONFIG}; {create}").strip())
    assert "journalctl -u fleet" in second.run(join)
    assert "sudo loginctl enable-linger ann" in third.run(join, 1)  # Without polkit, only root may do that.
    third.host.run("loginctl enable-linger ann")
    third.run(join)
    assert first.run(f"{CONFIG}; clusterctl tokens list").count("serve-") == 3, "each machine creates one token"
    second.run("systemctl is-enabled fleet; systemctl restart fleet")
    first.run(f"{CONFIG}; until clusterctl status | grep '1 failure.* 3 copies'; do sleep 1; done")
    check_chat()

    first.run(f"{CONFIG}\n" + block("deploy/serve.md", "Remove a machine"))
    third.run("until ! systemctl --user is-active fleet; do sleep 1; done; ! systemctl --user is-enabled fleet")
    third.host.run("! pgrep -fu ann 'clusterctl [s]erve|worker-[a]gent'")
    check_chat()


def test_an_app_with_variables_under_sudo(network: Network) -> None:
    """An account without a session installs an app that needs a variable, reloads it, and moves to a new Python."""
    root = Account(network, "fourth", "root", "libpam-systemd polkitd")
    host = root.host
    host.run("useradd -m -g users -s /bin/bash ann")
    host.write("/home/ann/agent/mine.py", _APP_WITH_A_VARIABLE)
    host.run("chown -R ann /home/ann/agent")

    def as_ann(script: str, status: int = 0) -> str:
        host.write("/srv/script", f"set -a; . /etc/environment; set +a; cd agent; {CONFIG}\n{script}")
        # From within a session, so that sudo does not open one for the account.
        return root.run("chmod 644 /srv/script; sudo -iu ann bash -e /srv/script", status)

    failure = as_ann("GREETING=hush clusterctl serve install --app mine:app", 1)
    assert "mine.py:5: KeyError: 'GREETING'" in failure
    assert "--env NAME" in failure
    said = as_ann("GREETING=hush clusterctl serve install --env GREETING")
    assert "XDG_RUNTIME_DIR=/run/user/" in said
    greet = "clusterctl tasks submit greet --wait"
    assert "hush" in as_ann(greet)
    assert "in use by the service" in as_ann("clusterctl serve", 1)

    reload = block("deploy/serve.md", "Deploy a change")
    in_session = "export XDG_RUNTIME_DIR=/run/user/$UID\n"
    worker = host.run("pgrep -fu ann 'worker-[a]gent'")
    variables = "~/.local/state/coordinator/serve/worker.env"
    as_ann(f"{in_session}: > {variables}\n{reload}", 1)
    assert "KeyError: 'GREETING'" in host.run("journalctl")
    assert "hush" in as_ann(f"{in_session}systemctl --user is-active fleet; {greet}")
    assert "hush-2" in as_ann(f"{in_session}echo GREETING=hush-2 > {variables}\n{reload}\n{greet}")
    as_ann("clusterctl tasks submit order; until clusterctl tasks list --state waiting | grep order; do sleep 1; done")
    as_ann(f"{in_session}echo STEP=renamed >> {variables}\n{reload}", 1)
    assert "would pause: 1 of task order" in host.run("journalctl")
    as_ann(f"sed -i /STEP/d {variables}")
    assert host.run("pgrep -fu ann 'worker-[a]gent'") == worker

    # A new virtual environment, with the packages of this one.
    packages = sysconfig.get_path("purelib")
    scripts = Path(sys.executable).parent
    as_ann(
        f"{sys.executable} -m venv --without-pip new\n"
        f"echo 'import site; site.addsitedir(\"{packages}\")' > $(echo new/lib/*/site-packages)/a.pth\n"
        "for name in clusterctl coordinator worker-agent; do\n"
        f'    (echo "#!$PWD/new/bin/python"; tail -n +2 {scripts}/$name) > new/bin/$name; chmod +x new/bin/$name\n'
        "done\n"
        "PATH=$PWD/new/bin:$PATH\n" + block("deploy/serve.md", "Upgrade Fleet Coordinator")
    )
    assert "/home/ann/agent/new/bin/clusterctl" in as_ann(f"{in_session}systemctl --user show -p ExecStart fleet")
    host.run("pgrep -f '/home/ann/agent/new/bin/worker-[a]gent'")
    assert "hush" in as_ann(greet)
    assert "hush" not in host.run("journalctl _SYSTEMD_USER_UNIT=fleet.service")


def test_a_lost_machine_is_restored_from_its_backup(network: Network) -> None:
    """The new machine gets only what the guide says to keep. The old token works, and a waiting task goes on."""
    key = pyrage.x25519.Identity.generate()
    backup_table = f'[backup]\nurl = "/mnt/backups/fleet"\nrecipients = ["{key.to_public()}"]'
    old = Account(network, "old", "root", "")
    old.host.write("/root/my_agent.py", _APP_WITH_A_VARIABLE)
    old.run("GREETING=hush clusterctl serve install --app my_agent:app --env GREETING")
    order_id = old.run(f"{CONFIG}; clusterctl tasks submit order --user ann").strip()
    old.run(f"{CONFIG}; until clusterctl tasks list --state waiting | grep order; do sleep 1; done")
    old.run(f"{CONFIG}; mkdir -p /mnt/backups/fleet; echo {shlex.quote(backup_table)} >> $CLUSTER_CONFIG")
    old.run("systemctl restart fleet")
    old.run(f"{CONFIG}; until clusterctl backup list | grep '\\.backup'; do sleep 1; done")
    token = old.run("cat ~/.local/state/coordinator/serve/token").strip()
    kept = "-C /root my_agent.py -C .local/state/coordinator/serve worker.env -C certificates authority.crt"
    archive = old.run(f"systemctl stop fleet; tar -cz -C /mnt backups {kept} | base64")

    new = Account(network, "new", "root", "")
    new.host.write("/srv/archive", archive)
    new.host.write("/root/backup.key", str(key))
    new.run("base64 -d /srv/archive | tar -xz; mv backups /mnt")
    recover, start = blocks("operate/recovery.md", "On a schedule")
    new.run(f"{recover}\nmv worker.env ~/fleet\n{start}")

    curl = f"curl -sSf --cacert authority.crt -H 'Authorization: Bearer {token}'"
    assert "hush" in new.run(f"{curl} 'https://localhost:7501/v1/tasks/greet?user=ann&wait_s=30' -d '{{}}'")
    restored = "export CLUSTER_CONFIG=~/fleet/cluster.toml"
    new.run(f"{restored}; clusterctl tasks signal {order_id} approval; clusterctl tasks result {order_id}")


def test_a_public_address_with_caddy(network: Network) -> None:
    """Caddy gets a certificate over ACME, and passes on streams, signed webhooks and critical requests."""
    root = Account(network, "public", "root", "pebble")
    host = root.host
    host.write("/root/mine.py", _PUBLIC_APP)
    root.run("clusterctl serve install --app mine:app")
    host.run(_PEBBLE)
    host.wait_for("curl -f --cacert /srv/pebble.crt https://localhost:15000/roots/0 -o /srv/root.crt")
    install, configure = block("deploy/serve.md", "A public HTTPS address").split("\n", 1)
    host.run("ip route delete default")
    with host.online():
        root.run(install)
    host.run("ip route add default dev host0")
    root.run(configure.replace("<<'END'\n", f"<<'END'\n{_USE_PEBBLE}"))

    url = "https://agent.example.com"
    curl = "curl -sS --cacert /srv/root.crt"
    host.wait_for(f"{curl} -f {url}/health")
    assert host.run(f"{curl} -o /dev/null -w '%{{http_code}}' {url}/v1/tasks/talk -d '{{}}'") == "401"
    authorized = f'''{curl} -H "Authorization: Bearer $(cat ~/.local/state/coordinator/serve/token)"'''
    assert "critical entrance" in host.run(f"{authorized} -H 'X-Critical: true' {url}/v1/tasks/talk?user=ann -d '{{}}'")
    # The task never ends, so a proxy that buffered would deliver nothing.
    stream = f"{authorized} -N -H 'Accept: text/event-stream' '{url}/v1/tasks/talk?user=ann' -d '{{}}'"
    host.run(f"{stream} &> /srv/stream &")
    host.wait_for("grep 'first words' /srv/stream")

    def post_sms(signed_url: str) -> str:
        form = {"AccountSid": "AC" + "0" * 32, "Body": "signed", "From": "+15550000001"}
        signature = RequestValidator("hush").compute_signature(f"{signed_url}/sms?to=a%20b", form)
        request = f"-H 'X-Twilio-Signature: {signature}' '{url}/sms?to=a%20b' -d '{urlencode(form)}'"
        return host.run(f"{curl} -o /dev/null -w '%{{http_code}}' {request}")

    assert post_sms("https://localhost:7501") == "403"
    assert post_sms(url).startswith("2")
    root.run(f"{CONFIG}; until clusterctl state get ann note | grep signed; do sleep 1; done")
