"""List the installed libraries that this process has imported, so that the leader can compare its instances.

`importlib.metadata.packages_distributions` would parse the metadata of every package, which takes about a second.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

RECORD_CHARS_MAX = 8_192
"""How much of a library's RECORD file, which lists its installed files, is read.

The list is sorted, so a package's `__init__.py` comes early. Some libraries have thousands of files.
"""


def imported_libraries() -> dict[str, str]:
    """Return the versions of the installed libraries that this process has imported, by name. Does blocking I/O."""
    versions: dict[str, str] = {}
    for entry in reversed(sys.path):
        for directory in Path(entry).glob("*.dist-info"):  # Named NAME-VERSION by the standard.
            with suppress(OSError):
                if _first_module(directory / "RECORD") in sys.modules:
                    name, _, version = directory.stem.partition("-")
                    versions[name.lower().replace("_", "-")] = version
    return versions


def _first_module(record: Path) -> str:
    """Return the name of the outermost package or module in a library's list of files, preferring a public one."""
    with record.open(encoding="utf-8", errors="replace") as file:
        lines = file.readlines(RECORD_CHARS_MAX)
    paths = [line.partition(".py,")[0].removesuffix("/__init__") for line in lines if ".py," in line]
    return min(paths, key=lambda path: (path.count("/"), path.startswith("_")), default="").replace("/", ".")
