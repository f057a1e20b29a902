"""Make HTTP clients cheap to create."""

from pathlib import Path

import certifi
import pytest


@pytest.fixture(scope="session")
def one_ca_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a bundle with one certificate, because OpenSSL refuses an empty one."""
    path = tmp_path_factory.mktemp("ca") / "one.pem"
    path.write_text("".join(certifi.contents().partition("-----END CERTIFICATE-----\n")[:2]), encoding="utf-8")
    return path


@pytest.fixture
def small_trust_store(one_ca_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Save each new client 30 ms of loading CAs. Pydantic AI creates one for every call. The test cannot download."""
    monkeypatch.setenv("SSL_CERT_FILE", str(one_ca_file))
