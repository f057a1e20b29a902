"""Install Chromium for tests and benchmarks into the cache, without root and without changing the system.

Chromium needs dozens of libraries, and mirrors keep only its latest versions. So, unlike `debian_package.install`, this
takes the current version for the machine's own release, with whichever dependencies the machine lacks.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from filelock import FileLock

from tools.dev.debian_package import download, install_directory, run_command
from tools.dev.environment import cache_directory

_LAUNCHER = """\
#!/bin/sh
root=$(dirname "$(readlink -f "$0")")
export LD_LIBRARY_PATH="{libraries}" FONTCONFIG_FILE="$root/fonts.conf"
exec "$root/usr/lib/chromium/{package}" "$@"
"""
_FONTS = """\
<fontconfig>
  <dir prefix="relative">usr/share/fonts</dir>
  <dir>/usr/share/fonts</dir>
  <cachedir prefix="xdg">fontconfig</cachedir>
</fontconfig>
"""


def install(*, headless: bool = True) -> Path:
    """Return the executable from PATH or the cache, downloading it if needed. Raises PackageError."""
    package = "chromium-headless-shell" if headless else "chromium"
    if on_path := shutil.which(package):
        return Path(on_path)
    target = cache_directory() / package
    install_directory(package, target, lambda scratch: _fetch(package, scratch), FileLock(f"{target}.lock"))
    return target / "chromium"


def _fetch(package: str, scratch: Path) -> Path:
    """Download and unpack the packages, and return their directory."""
    # Chromium reads its data files from its own directory, so it needs them here even if the machine has them.
    root = download([package, "chromium-common"], scratch)
    patterns = ("lib/*-linux-*", "usr/lib/*-linux-*", "usr/lib/*-linux-*/pulseaudio", "usr/lib/chromium")
    libraries = ":".join(f"$root/{path.relative_to(root)}" for pattern in patterns for path in root.glob(pattern))
    (root / "fonts.conf").write_text(_FONTS)
    (root / "chromium").write_text(_LAUNCHER.format(libraries=libraries, package=package))
    (root / "chromium").chmod(0o755)
    # `--version` succeeds without the data files, so only loading a page shows that the copy is worth keeping.
    headless = ["--headless", "--no-sandbox", f"--user-data-dir={scratch / 'profile'}"]
    run_command([str(root / "chromium"), *headless, "--dump-dom", "about:blank"], scratch)
    return root
