"""A real OpenID Connect provider, whose key changes each time it starts."""

import subprocess
from contextlib import suppress
from urllib.parse import parse_qs, urlsplit

import requests

from tests.support.waiting import WAIT_S, wait_until
from tools.dev.models import environment_with

PROVIDER = "oidc-provider-mock==0.4.8"
"""It does not run on the Authlib that we use, so it has an environment of its own."""


class Provider:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        python = environment_with(PROVIDER.replace("==", "-"), PROVIDER, "authlib<1.10")
        self._command = [str(python.with_name("oidc-provider-mock")), "--port", str(port)]
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self._process = subprocess.Popen(self._command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        def is_up() -> bool:
            with suppress(requests.ConnectionError):
                return requests.get(f"{self.url}/jwks", timeout=WAIT_S).ok
            return False

        wait_until(is_up, "the provider answers")

    def stop(self) -> None:
        if self._process:
            self._process.kill()
            self._process.wait()

    def sign_in(self, user: str, client_id: str = "app") -> str:
        """Go through the authorization code flow, and return the ID token."""
        common = {"client_id": client_id, "redirect_uri": "https://app.example.com/back"}
        query = common | {"response_type": "code", "scope": "openid"}
        url = f"{self.url}/oauth2"
        answer = requests.post(f"{url}/authorize", {"sub": user}, params=query, allow_redirects=False, timeout=WAIT_S)
        (code,) = parse_qs(urlsplit(answer.headers["Location"]).query)["code"]
        form = common | {"grant_type": "authorization_code", "code": code, "client_secret": "any"}
        return str(requests.post(f"{url}/token", form, timeout=WAIT_S).json()["id_token"])
