"""Where a master's machine keeps the settings that its local instances read."""

from dataclasses import dataclass
from pathlib import Path

from coordinator.common.config.env_file import EnvironmentFile


@dataclass(frozen=True, slots=True)
class MachineFiles:
    """The options of the `coordinator` command that describe its machine."""

    config_path: Path | None = None
    """Absolute. None if variables replace the file."""
    env_file: EnvironmentFile | None = None
    worker_id: str = ""
    """The worker that runs on the same machine, if one was named."""
