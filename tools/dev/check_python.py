"""Exit with status 0 if the launchers may choose this interpreter."""

import importlib
import importlib.util
import shutil
import sys
import sysconfig

PYTHON_MIN = (3, 14)
PYTHON_MAX = (3, 15)
"""The locked packages may have no wheels for a later one."""
MODULES = ("ctypes", "sqlite3", "ssl", "venv", "zlib")
"""A distribution's minimal package, or a build without the system's headers, lacks some of these."""


def is_usable() -> bool:
    """Return whether this interpreter can install and run the locked packages."""
    if not PYTHON_MIN <= sys.version_info[:2] <= PYTHON_MAX:
        return False
    if sys.implementation.name != "cpython" or sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    try:
        for name in MODULES:
            importlib.import_module(name)
    except ImportError:
        return False
    return bool(importlib.util.find_spec("pip") or importlib.util.find_spec("ensurepip") or shutil.which("uv"))


if __name__ == "__main__":
    sys.exit(0 if is_usable() else 1)
