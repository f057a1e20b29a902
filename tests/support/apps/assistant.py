"""The example assistant, with local servers in place of Google's. The environment names them."""

import json
import os

from worker_agent.connections import Gmail

SERVERS = json.loads(os.environ["GOOGLE_SERVERS"])
Gmail.AUTHORIZE_URL = f"{SERVERS['oauth']}/authorize"
Gmail.TOKEN_URL = f"{SERVERS['oauth']}/token"
Gmail.REVOKE_URL = f"{SERVERS['oauth']}/revoke"

from worker_agent.examples.assistant import app, mail  # noqa: E402 (it declares Gmail when it is imported)

mail.GMAIL_SERVERS.update(SERVERS["mail"])

__all__ = ["app"]
