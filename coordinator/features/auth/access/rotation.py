"""Replace the CA in three steps, each of which can be repeated after an interruption.

    step     trust bundle    daemons' certificates
    start    old, new        old
    switch   new, old        renewed by the new CA
    finish   new             new

Invariant: a step begins only after every daemon has completed the previous one, so any two can always connect.
"""

from __future__ import annotations

import datetime
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from coordinator.api.records import GetAccessStatusResponse
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, TimedOut
from coordinator.common.tls import certificates
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.policy import is_trusted, parse_peer
from coordinator.features.auth.access.client import AccessClient

POLL_S = 0.2


def wait_for_daemons(
    client: AccessClient,
    is_done: Callable[[GetAccessStatusResponse], bool],
    timeout_s: float,
    skipped: tuple[str, ...],
) -> list[str]:
    """Wait until every daemon is done, except the ids in `skipped`. Return a description of each one that is not."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        pending = [
            f"{name} ({status if isinstance(status, CoordinatorError) else status.problem or 'not updated yet'})"
            for name, status in client.statuses().items()
            if name.partition("/")[2] not in skipped and (isinstance(status, CoordinatorError) or not is_done(status))
        ]
        if not pending or time.monotonic() >= deadline_s:
            return pending
        time.sleep(POLL_S)


@dataclass(frozen=True)
class Rotation:
    """A rotation, run by an operator whose certificate directory receives the new CA's key."""

    client: AccessClient
    credentials: Credentials
    timeout_s: float
    skipped: tuple[str, ...] = ()

    def start(self) -> None:
        """Create a CA, make every daemon trust it, and move the operator's own certificate to it."""
        now, own = datetime.datetime.now(datetime.UTC), self.credentials
        replicated, cas = self._read()
        self._wait(cas)
        if len(cas) == 1:
            cas.append(certificates.create_next_ca(self._directory, own.identity.cluster, now))
        elif not _is_before_switch(cas):
            raise InvalidRequest("a rotation is in progress; run `clusterctl certs rotate finish` first")
        self._publish(cas, replicated)
        self._send_key()
        renewed = certificates.renew(self._directory, own.loaded.leaf.certificate, now)[1]
        certificates.write_public(own.files.certificate, renewed)

    def switch(self) -> None:
        """Make the new CA the signer, and wait until every daemon has a certificate from it."""
        replicated, cas = self._read()
        if len(cas) == 1:
            raise InvalidRequest("no rotation is in progress; run `clusterctl certs rotate start` first")
        if _is_before_switch(cas):
            self._wait(cas)
            self._send_key()
            cas.reverse()
        self._publish(cas, replicated)

    def finish(self) -> None:
        """Stop trusting the old CA."""
        replicated, cas = self._read()
        if not replicated or _is_before_switch(cas):
            step = "switch" if replicated else "start"
            raise InvalidRequest(f"the old CA is still in use; run `clusterctl certs rotate {step}` first")
        self._wait(cas)
        self._publish(cas[:1], replicated)

    @property
    def _directory(self) -> Path:
        return self.credentials.files.ca.parent

    def _read(self) -> tuple[bytes, list[bytes]]:
        """Return the replicated bundle and the CAs in use. They differ before the first rotation or after a restore."""
        replicated, loaded = self.client.policy().trust_bundle, self.credentials.loaded
        is_in_use = replicated and is_trusted(loaded.leaf, replicated)
        return replicated, certificates.split_bundle(replicated if is_in_use else loaded.bundle)

    def _publish(self, cas: list[bytes], replicated: bytes) -> None:
        if (bundle := b"".join(cas)) != replicated:
            self.client.set_trust_bundle(bundle, replicated)
        certificates.install_bundle(self._directory, bundle)
        self._wait(cas)

    def _send_key(self) -> None:
        if not (path := self._directory / certificates.NEXT_CA_KEY).exists():
            raise InvalidRequest(f"{path} does not exist; continue the rotation on the machine that started it")
        for name, result in self.client.install_ca_key(path.read_bytes()).items():
            if isinstance(result, CoordinatorError) and name.partition("/")[2] not in self.skipped:
                raise result

    def _wait(self, cas: list[bytes]) -> None:
        def is_done(status: GetAccessStatusResponse) -> bool:
            return status.trust_bundle == b"".join(cas) and is_trusted(parse_peer(status.certificate), cas[0])

        if pending := wait_for_daemons(self.client, is_done, self.timeout_s, self.skipped):
            advice = "fix them and repeat this command, or exclude them with --skip ID"
            raise TimedOut(f"timed out after {self.timeout_s:g} s waiting for {', '.join(pending)}; {advice}")


def _is_before_switch(cas: list[bytes]) -> bool:
    return parse_peer(cas[0]).issued_ms < parse_peer(cas[-1]).issued_ms
