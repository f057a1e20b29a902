"""Real mail servers on loopback: Dovecot for IMAP and aiosmtpd for SMTP. Both require TLS and a login."""

from __future__ import annotations

import base64
import grp
import imaplib
import os
import pwd
import re
import shutil
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from email import message_from_bytes, policy
from email.message import EmailMessage
from pathlib import Path
from typing import TYPE_CHECKING, Any

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import SMTP, AuthResult, Envelope

from coordinator.common.tls.certificates import Role, ca_files, leaf_files
from coordinator.common.tls.provision import ensure
from coordinator.local.ports import free_ports
from tests.support.servers.programs import require_program
from tests.support.waiting import wait_until
from tools.dev.debian_package import Package
from worker_agent.channels.mailbox import Mailbox

if TYPE_CHECKING:
    from tests.support.servers.oauth import OAuthServer

DOVECOT = Package(
    "Dovecot",
    "dovecot-core",
    "2.3.19",
    "bookworm",
    program="dovecot",
    version_argument="--version",
    epoch="1:",
    libraries=("dovecot-imapd", "libsodium23", "libwrap0", "libunwind8", "libnsl2", "libtirpc3"),
    program_directory="usr/sbin",
)
PASSWORD = "abcd efgh ijkl mnop"
AS_SENT = policy.default.clone(refold_source="none")
DAILY_LIMITS = {
    "Gmail": "550 5.4.5 Daily user sending quota exceeded. o65sm25351206pga.71 - gsmtp",
    "Microsoft 365": "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException",
    "Outlook.com": "554 5.2.0 STOREDRV.Submission.Exception:OutboundSpamException; Actual verdict is RefuseQuota.",
    "SES": "454 Throttling failure: Daily message quota exceeded.",
    "Plesk": "554 5.7.0 The limit on the number of allowed outgoing messages was exceeded. Try again later.",
}
"""For `smtp_replies`: what each service says once an account has sent too much."""

CONFIGURATION = """\
base_dir = {directory}/run
state_dir = {directory}/state
log_path = {directory}/log
import_environment = LD_LIBRARY_PATH
protocols = imap
listen = 127.0.0.1
default_login_user = {user}
default_internal_user = {user}
default_internal_group = {group}
first_valid_uid = 1
mail_location = maildir:{directory}/mail/%u
mail_fsync = never
auth_failure_delay = 0
ssl = required
ssl_cert = <{certificate}
ssl_key = <{key}
passdb {{
  driver = passwd-file
  args = username_format=any {directory}/passwords
}}
{oauth}userdb {{
  driver = static
  args = uid={user} gid={group}
}}
service anvil {{
  chroot =
  unix_listener anvil-auth-penalty {{
    mode = 0
  }}
}}
service imap-login {{
  chroot =
  inet_listener imap {{
    port = 0
  }}
  inet_listener imaps {{
    port = {imaps_port}
  }}
}}
"""
OAUTH_CONFIGURATION = """\
auth_mechanisms = plain xoauth2
passdb {{
  driver = oauth2
  mechanisms = xoauth2
  args = {directory}/oauth.conf
}}
"""
INTROSPECTION = """\
introspection_mode = post
introspection_url = {url}/introspect
username_attribute = email
active_attribute = active
active_value = true
"""


class MailServers:
    """Every address has an inbox, with the password `PASSWORD`. Mail sent over SMTP is only recorded in `sent`.

    With an `issuer`, both servers also take its access tokens, by XOAUTH2.
    """

    def __init__(self, binary: Path, directory: Path, issuer: OAuthServer | None = None) -> None:
        self._issuer = issuer
        self.sent: list[EmailMessage] = []
        self.smtp_replies: list[str] = []
        """Replies for the next messages, in place of "250 OK"."""
        self._directory = directory
        self._imaps_port, self._smtp_port, self._smtps_port = free_ports(3)
        self._dovecot: subprocess.Popen[bytes] | None = None
        self._controllers: list[Controller] = []
        ensure(directory / "tls", "mail", [(Role.MASTER, "mail")])
        files = leaf_files(directory / "tls", Role.MASTER, "mail")
        self.ca_file = str(shutil.copyfile(ca_files(directory / "tls")[0], directory / "ca.pem"))
        directory.chmod(0o711)  # A confined handler reads that file without root's privileges.
        os.chmod(self.ca_file, 0o644)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(files.certificate, files.key)
        self._root = binary.resolve().parents[2]
        if binary == DOVECOT.cached:
            self._root = _relocate(directory)
        self._user = pwd.getpwnam("nobody") if os.geteuid() == 0 else pwd.getpwuid(os.geteuid())
        (directory / "passwords").write_text(f"any:{{PLAIN}}{PASSWORD}\n")
        if issuer:
            (directory / "oauth.conf").write_text(INTROSPECTION.format(url=issuer.url))
        (directory / "dovecot.conf").write_text(
            CONFIGURATION.format(
                directory=directory,
                user=self._user.pw_name,
                group=grp.getgrgid(self._user.pw_gid).gr_name,
                certificate=files.certificate,
                key=files.key,
                imaps_port=self._imaps_port,
                oauth=OAUTH_CONFIGURATION.format(directory=directory) if issuer else "",
            )
        )
        for path in directory, *directory.rglob("*"):
            os.lchown(path, self._user.pw_uid, self._user.pw_gid)

    def mailbox(self, address: str, *, starttls: bool = False) -> Mailbox:
        """Return the settings of an account."""
        smtp = f"smtp://127.0.0.1:{self._smtp_port}" if starttls else f"smtps://127.0.0.1:{self._smtps_port}"
        return Mailbox(address, PASSWORD, f"imaps://127.0.0.1:{self._imaps_port}", smtp, ca_file=self.ca_file)

    def deliver(self, address: str, *messages: bytes, received_s: float | None = None) -> None:
        """Put messages into an inbox."""
        with self._connect() as imap:
            imap.login(address, PASSWORD)
            for message in messages:
                assert imap.append("INBOX", "", received_s, message)[0] == "OK"

    def start_imap(self) -> None:
        """Start Dovecot and wait until it accepts connections."""
        libraries = [self._root / "usr/lib/dovecot", *self._root.glob("usr/lib/*-linux-*")]
        with open(self._directory / "output", "ab") as output:
            self._dovecot = subprocess.Popen(
                [self._root / "usr/sbin/dovecot", "-F", "-c", self._directory / "dovecot.conf"],
                env={"LD_LIBRARY_PATH": ":".join(map(str, libraries))},
                user=self._user.pw_uid,
                group=self._user.pw_gid,
                cwd=self._directory,
                stdout=output,
                stderr=output,
            )
        wait_until(self._is_ready, "Dovecot accepts connections")

    def stop_imap(self) -> None:
        """Stop Dovecot, which keeps its mail."""
        if self._dovecot:
            self._dovecot.terminate()
            self._dovecot.wait()

    def start_smtp(self) -> None:
        """Listen for SMTP with implicit TLS, and with STARTTLS."""
        options: dict[str, Any] = {"authenticator": self._authenticate, "ready_timeout": 30}
        self._controllers = [
            Controller(self, "127.0.0.1", self._smtps_port, ssl_context=self._tls, auth_require_tls=False, **options),
            Controller(self, "127.0.0.1", self._smtp_port, tls_context=self._tls, require_starttls=True, **options),
        ]
        for controller in self._controllers:
            controller.start()

    def stop_smtp(self) -> None:
        """Stop listening for SMTP."""
        while self._controllers:
            self._controllers.pop().stop()

    async def handle_DATA(self, server: object, session: Any, envelope: Envelope) -> str:
        if not session.authenticated:
            return "530 Authentication required"
        if self.smtp_replies:
            return self.smtp_replies.pop(0)
        self.sent.append(message_from_bytes(envelope.original_content or b"", policy=AS_SENT))
        return "250 OK"

    async def auth_XOAUTH2(self, server: SMTP, arguments: list[str]) -> AuthResult:
        """Answer like Gmail, which first describes a refusal in a challenge."""
        fields = re.fullmatch("user=(.*)\x01auth=Bearer (.*)\x01\x01", base64.b64decode(arguments[1]).decode())
        consent = self._issuer.find(fields[2]) if fields and self._issuer else None
        if fields and consent and consent.account == fields[1]:
            return AuthResult(success=True)
        await server.challenge_auth('{"status":"400","schemes":"Bearer"}')
        return AuthResult(success=False, handled=False)

    def _authenticate(self, *arguments: Any) -> AuthResult:
        return AuthResult(success=arguments[-1].password == PASSWORD.encode(), handled=False)

    def _connect(self) -> imaplib.IMAP4:
        tls = ssl.create_default_context(cafile=self.ca_file)
        return imaplib.IMAP4_SSL("127.0.0.1", self._imaps_port, ssl_context=tls, timeout=10)

    def _is_ready(self) -> bool:
        assert self._dovecot
        assert self._dovecot.poll() is None, (self._directory / "output").read_text()
        try:
            self._connect().logout()
        except ConnectionRefusedError:
            return False
        return True


def _relocate(directory: Path) -> Path:
    """Copy the unpacked package, and replace the paths that are compiled into it with links of the same length."""
    root = shutil.copytree(DOVECOT.directory, directory / "package", symlinks=True)
    links = {"/usr/lib/dovecot": directory / "lb", "/usr/bin/doveconf": directory / "cnf"}
    for original, link in links.items():
        assert len(str(link)) == len(original)
        link.symlink_to(f"{root}{original}")
    for pattern in "usr/*bin/*", "usr/lib/dovecot/*":
        for path in root.glob(pattern):
            if path.is_file() and not path.is_symlink():
                data = path.read_bytes()
                for original, link in links.items():
                    data = data.replace(original.encode(), bytes(link))
                path.write_bytes(data)
    return root


@contextmanager
def running_mail_servers(issuer: OAuthServer | None = None) -> Iterator[MailServers]:
    """Run new servers. They have their own directory, because Dovecot's user cannot enter pytest's."""
    binary = require_program(DOVECOT)
    with tempfile.TemporaryDirectory(prefix="", dir="/tmp") as directory:
        servers = MailServers(binary, Path(directory), issuer)
        try:
            servers.start_imap()
            servers.start_smtp()
            yield servers
        finally:
            servers.stop_smtp()
            servers.stop_imap()
