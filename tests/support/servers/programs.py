"""Install the third-party programs that tests run."""

import os
from pathlib import Path
from typing import NoReturn

import pytest

from tools.dev import chromium, conda_package, debian_package
from tools.dev.run_tests import SERVERS

PROMETHEUS = debian_package.Package("Prometheus", "prometheus", "2.42.0", "bookworm", "prometheus", "--version")
BUBBLEWRAP = debian_package.Package("bubblewrap", "bubblewrap", "0.8.0", "bookworm", "bwrap", "--version")
GRPCURL = conda_package.CondaPackage("grpcurl", "1", "grpcurl")
KUBECTL = conda_package.CondaPackage("kubernetes-client", "1.34", "kubectl", accepts_any_version=False)


def require_program(package: debian_package.Package | conda_package.CondaPackage) -> Path:
    """Return a package's executable. If it cannot be installed, fail under `tools/test` and skip otherwise."""
    _check_tier(package.name)
    try:
        if isinstance(package, debian_package.Package):
            return debian_package.install(package)
        return conda_package.install(package)
    except debian_package.PackageError as error:
        message = f"cannot install {package.name}: {error}"
    _fail_or_skip(message)


def require_chromium() -> Path:
    """Return the Chromium executable. See `require_program`."""
    _check_tier("Chromium")
    try:
        return chromium.install()
    except debian_package.PackageError as error:
        _fail_or_skip(f"cannot install chromium: {error}")


def _check_tier(name: str) -> None:
    if os.environ.get(SERVERS) == "forbidden":
        pytest.fail(f"the default tier needs only Python, but this test needs {name}; mark it `full`", pytrace=False)


def _fail_or_skip(message: str) -> NoReturn:
    if os.environ.get(SERVERS):
        pytest.fail(message, pytrace=False)
    pytest.skip(message)
