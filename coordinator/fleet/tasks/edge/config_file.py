"""Keep a proxy's configuration file current."""

from __future__ import annotations

import subprocess
from pathlib import Path

from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.files import replace_file, write_and_sync

RELOAD_TIMEOUT_S = 60.0


class ReloadFailed(CoordinatorError):
    """The reload command failed."""


class ConfigFile:
    """A generated file, and the shell command (possibly empty) that makes the proxy read it."""

    def __init__(self, path: Path, reload_command: str) -> None:
        self._path = path.resolve()
        self._reload_command = reload_command
        self._loaded: str | None = None

    def update(self, text: str) -> bool:
        """Replace the file atomically and reload the proxy. Return False if it has already loaded this text.

        Raises OSError or ReloadFailed, after which the next call tries again.
        """
        if text == self._loaded:
            return False
        self._loaded = None
        # The leading dot hides it from `include conf.d/*`.
        temporary = self._path.with_name(f".{self._path.name}.new")
        temporary.touch()  # On Windows, this keeps the directory's ACL.
        write_and_sync(temporary, text.encode())
        temporary.chmod(0o644)  # It holds no secrets, and the proxy may run as another user.
        replace_file(temporary, self._path)
        if self._reload_command:
            self._reload()
        self._loaded = text
        return True

    def _reload(self) -> None:
        try:
            subprocess.run(self._reload_command, shell=True, check=True, capture_output=True, timeout=RELOAD_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise ReloadFailed(f"the reload command did not finish within {RELOAD_TIMEOUT_S:g} s") from None
        except subprocess.CalledProcessError as error:
            output = " ".join((error.stderr or error.stdout).decode(errors="replace").split()) or "no output"
            raise ReloadFailed(f"the reload command exited with status {error.returncode}: {output}") from None
