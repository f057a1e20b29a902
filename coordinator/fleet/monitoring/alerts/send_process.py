"""The child process that sends one notification through Apprise.

It reads a JSON object from standard input, and prints an error or nothing. Apprise's log messages and exceptions can
quote tokens, so errors are fixed strings with at most a status code.
"""

from __future__ import annotations

import faulthandler
import io
import json
import logging
import re
import sys

import apprise
from apprise.plugins.pagerduty import NotifyPagerDuty

_TYPES = {
    "info": apprise.NotifyType.INFO,
    "warning": apprise.NotifyType.WARNING,
    "critical": apprise.NotifyType.FAILURE,
    "resolved": apprise.NotifyType.SUCCESS,
}
_CAUSES = {
    "certificate verify failed": "the server's TLS certificate is not trusted",
    "timed out": "the server timed out",
    "refused": "the server refused the connection",
    "failed to resolve|name resolution|service not known": "the host name cannot be resolved",
}


def notify(url: str, severity: str, title: str, body: str, key: str, timeout_s: float) -> str:
    """Send a message. Return an error without secrets, or an empty string."""
    log = io.StringIO()
    logging.basicConfig(stream=log, level=logging.DEBUG, format="%(message)r")
    asset = apprise.AppriseAsset(app_id="Fleet Coordinator", app_desc="Fleet Coordinator", image_url_mask="")
    service = apprise.Apprise.instantiate(url, asset)
    if service is None:
        return "Apprise does not accept the URL; check its scheme and tokens"
    # Apprise waits for only 4 s. A slower server has the message by then, so every retry would be a duplicate.
    if not re.search(r"[?&]rto=", url):
        service.socket_read_timeout = timeout_s
    if not re.search(r"[?&]cto=", url):
        service.socket_connect_timeout = timeout_s  # SMTP uses it for every reply.
    if isinstance(service, NotifyPagerDuty):
        # By default every message would open a new incident, and an overlong one would be rejected.
        service.dedup, service.action = key, "map"
        body = body[: service.body_maxlen - len(title) - len("\r\n")]
    if apprise.Apprise(service).notify(body, title, _TYPES[severity], apprise.NotifyFormat.TEXT):
        return ""
    if status := re.search(r"(?:error=|Exception: .*?\()([45]\d\d)[.,]", log.getvalue()):
        return f"the server responded with status {status[1]}"
    causes = (cause for pattern, cause in _CAUSES.items() if re.search(f"(?i)exception: .*({pattern})", log.getvalue()))
    return next(causes, "delivery failed; try the URL with `apprise -vv -b test URL`")


def main() -> None:
    """Send the message on standard input."""
    request = json.load(sys.stdin)
    # Exit even if the master is killed while the server hangs.
    faulthandler.dump_traceback_later(2 * request["timeout_s"], exit=True)
    sys.stdout.write(notify(**request))


if __name__ == "__main__":
    main()
