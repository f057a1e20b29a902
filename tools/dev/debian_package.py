"""Download servers for tests and benchmarks from Debian, without root and without changing the system.

A Debian mirror also serves other releases, signed by keys that the machine already trusts. apt runs against the
machine's mirrors with its own temporary state, and the package is unpacked into the cache. The directory is renamed
into place last, so it is complete if it exists. Uses only the standard library.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from tools.dev.environment import InstallError, cache_directory

APT_DIRECTORY = Path("/etc/apt")
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
COMMAND_TIMEOUT_S = 300.0

APT_CONFIGURATION = """\
Dir::State "{scratch}/state";
Dir::State::Lists "{scratch}/state/lists";
Dir::State::status "{scratch}/state/status";
Dir::Cache "{scratch}/cache";
APT::Sandbox::User "";
Acquire::Languages "none";
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
"""
"""Applied on top of the system configuration: keeps its proxies and drops its hooks, which may modify its caches."""
ONE_MIRROR_CONFIGURATION = """\
Dir::Etc::SourceList "{scratch}/sources.list";
Dir::Etc::SourceParts "-";
APT::Update::Error-Mode "any";
"""


class PackageError(InstallError):
    """A package could not be downloaded or unpacked."""


@dataclass(frozen=True)
class Package:
    """A program in a Debian package."""

    title: str
    """The display name, for example "Consul"."""
    name: str
    """The Debian package name."""
    version: str
    suite: str
    """The Debian release that includes it."""
    program: str
    """The executable's name."""
    version_argument: str
    """The argument that prints the version."""
    epoch: str = ""
    """The Debian version epoch, for example "5:"."""
    libraries: tuple[str, ...] = ()
    """Shared-library packages from the same release to unpack with it."""
    program_directory: str = "usr/bin"

    @property
    def directory(self) -> Path:
        """The cache directory of the unpacked package."""
        return cache_directory() / f"{self.program}-{self.version}"

    @property
    def cached(self) -> Path:
        """The path of the executable in the cache."""
        return self.directory / self.program_directory / self.program

    @property
    def environment(self) -> dict[str, str]:
        """Variables that the program needs to find its libraries."""
        return _environment(self.directory)


CONSUL = Package("Consul", "consul", "1.8.7", "bullseye", program="consul", version_argument="version")
"""Bullseye is the last Debian release that includes Consul."""
POSTGRES = Package(
    "PostgreSQL",
    "postgresql-15",
    "15",
    "bookworm",
    program="postgres",
    version_argument="--version",
    libraries=("libpq5", "libicu72", "libxml2", "libldap-2.5-0", "libsasl2-2"),
    program_directory="usr/lib/postgresql/15/bin",
)
NGINX = Package("nginx", "nginx", "1.22.1", "bookworm", "nginx", "-v", program_directory="usr/sbin")
HAPROXY = Package(
    "HAProxy",
    "haproxy",
    "2.6.12",
    "bookworm",
    "haproxy",
    "-v",
    libraries=("liblua5.3-0", "libopentracing-c-wrapper0", "libopentracing1"),
    program_directory="usr/sbin",
)


def find(package: Package) -> Path | None:
    """Return the executable from PATH or the cache, or None."""
    on_path = shutil.which(package.program)
    if on_path:
        return Path(on_path)
    return package.cached if os.access(package.cached, os.X_OK) else None


def install(package: Package) -> Path:
    """Return the executable, downloading it if needed. Raises PackageError."""
    found = find(package)
    if found is not None:
        return found
    install_directory(package.title, package.directory, lambda scratch: _fetch(package, scratch))
    return package.cached


def install_directory(
    title: str, target: Path, fetch: Callable[[Path], Path], lock: AbstractContextManager[object] | None = None
) -> None:
    """Create a directory of the cache, unless it exists. Raises PackageError.

    Args:
        fetch: Builds the directory inside the scratch directory that it is given, and returns it.
        lock: Keeps concurrent installations from all downloading.
    """
    for program in ("apt-get", "dpkg"):
        if not target.exists() and shutil.which(program) is None:
            raise PackageError(f"{program} not found; install {title} and add it to PATH")
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with lock or nullcontext():
            if target.exists():
                return
            with tempfile.TemporaryDirectory(prefix=f".{target.name}-", dir=target.parent) as scratch:
                unpacked = fetch(Path(scratch))
                if not target.exists():  # Without a lock, another installation may have finished first.
                    os.rename(unpacked, target)
    except OSError as error:
        raise PackageError(f"cannot write {error.filename or target}: {error.strerror}; set XDG_CACHE_HOME") from None


def download(names: list[str], scratch: Path, source_line: str = "") -> Path:
    """Download and unpack packages in `scratch`, and return the directory of their files. Raises PackageError.

    Args:
        source_line: The only source to use, in apt's one-line format. Without it, the packages are those of the
            machine's own release, and come with the dependencies that the machine lacks.
    """
    for name in ("state/lists/partial", "cache/archives/partial"):
        (scratch / name).mkdir(parents=True, exist_ok=True)
    if source_line:
        (scratch / "state" / "status").touch()
        (scratch / "sources.list").write_text(source_line)
        configuration = APT_CONFIGURATION + ONE_MIRROR_CONFIGURATION
        command = ["download"]
    else:
        shutil.copy("/var/lib/dpkg/status", scratch / "state")
        configuration = APT_CONFIGURATION
        command = ["install", "--download-only", "--no-install-recommends", "--reinstall"]
    (scratch / "apt.conf").write_text(configuration.format(scratch=scratch))
    apt = ["apt-get", "-c", str(scratch / "apt.conf"), "-qy"]
    run_command([*apt, "update"], scratch)
    run_command([*apt, *command, *names], scratch)
    unpacked = scratch / "package"
    for archive in sorted([*scratch.glob("*.deb"), *scratch.glob("cache/archives/*.deb")]):
        run_command(["dpkg", "-x", str(archive), str(unpacked)], scratch)
    return unpacked


@dataclass(frozen=True)
class AptSource:
    """A configured apt mirror."""

    uri: str
    signed_by: str = ""
    """Path of a keyring, fingerprints, or a whole key with line breaks; empty to use apt's keys."""
    trusted: bool = False
    suites: tuple[str, ...] = ()
    components: tuple[str, ...] = ()

    @property
    def may_be_debian(self) -> bool:
        """Whether this looks like Debian's main archive, as opposed to an updates or security archive."""
        special = any(re.search(r"-(security|updates|backports|proposed)|/", suite) for suite in self.suites)
        return "main" in self.components and (not special or len(self.suites) > 1)


def parse_one_line(text: str) -> list[AptSource]:
    """Parse apt sources in the one-line format (`deb [options] uri suite components...`)."""
    sources = []
    for line in text.splitlines():
        match = re.match(r"\s*deb\s+(?:\[([^\]]*)\]\s*)?(\S+)\s+(\S+)([^#]*)", line)
        if match:
            options = dict(part.split("=", 1) for part in (match[1] or "").split() if "=" in part)
            sources.append(
                AptSource(
                    uri=match[2],
                    signed_by=options.get("signed-by", ""),
                    trusted=options.get("trusted") == "yes",
                    suites=(match[3],),
                    components=tuple(match[4].split()),
                )
            )
    return sources


def parse_deb822(text: str) -> list[AptSource]:
    """Parse apt sources in the deb822 format (stanzas of `Field: value`)."""
    sources = []
    for stanza in re.split(r"\n[ \t]*\n", text):
        fields: dict[str, str] = {}
        name = ""
        for line in stanza.splitlines():
            if line.startswith("#"):
                continue
            if line[:1] in (" ", "\t") and name:
                fields[name] += "\n" + line.strip()
            elif ":" in line:
                name, value = line.split(":", 1)
                name = name.strip().lower()
                fields[name] = value.strip()
        if "deb" not in fields.get("types", "").split() or fields.get("enabled", "yes").lower() == "no":
            continue
        sources += [
            AptSource(
                uri=uri,
                signed_by=fields.get("signed-by", "").strip(),
                trusted=fields.get("trusted", "").lower() == "yes",
                suites=tuple(fields.get("suites", "").split()),
                components=tuple(fields.get("components", "").split()),
            )
            for uri in fields.get("uris", "").split()
        ]
    return sources


def machine_sources(directory: Path = APT_DIRECTORY) -> list[AptSource]:
    """List the distinct mirrors that may be Debian's main archive, most likely first."""
    found: list[AptSource] = []
    for path in [directory / "sources.list", *sorted((directory / "sources.list.d").glob("*"))]:
        if path.suffix in (".list", ".sources") and path.is_file():
            text = path.read_text(encoding="utf-8", errors="replace")
            found += parse_deb822(text) if path.suffix == ".sources" else parse_one_line(text)
    unique: dict[str, AptSource] = {}
    for source in found:
        if source.may_be_debian:
            unique.setdefault(source.uri.rstrip("/"), source)
    return sorted(unique.values(), key=lambda source: not source.uri.rstrip("/").endswith("/debian"))


def _fetch(package: Package, scratch: Path) -> Path:
    """Unpack the package from the first mirror that has it, and return its directory."""
    names = [f"{package.name}={package.epoch}{package.version}*", *package.libraries]
    failure = PackageError(f"no Debian mirror in the sources of {APT_DIRECTORY}; put `{package.program}` on the PATH")
    for source in machine_sources():
        try:
            unpacked = download(names, scratch, _source_line(source, package.suite, scratch))
            break
        except PackageError as error:
            failure = error
    else:
        wanted = f"{package.title} {package.version} ({package.suite})"
        raise PackageError(f"cannot download {wanted} from any configured mirror: {failure}")
    binary = unpacked / package.program_directory / package.program
    output = run_command([str(binary), package.version_argument], scratch, _environment(unpacked))
    if package.version not in output:
        raise PackageError(f"expected {package.title} {package.version}, found {output.splitlines()[:1]}")
    return unpacked


def _environment(unpacked: Path) -> dict[str, str]:
    """Return the variables that make the unpacked shared libraries loadable."""
    found = sorted({str(path.parent) for path in unpacked.glob("usr/lib/**/*.so*")})
    return {"LD_LIBRARY_PATH": ":".join(found)} if found else {}


def _source_line(source: AptSource, suite: str, scratch: Path) -> str:
    """Return apt's line for a release on a mirror. An inline key is written to `scratch`."""
    signed_by = source.signed_by or (str(KEYRING) if KEYRING.is_file() else "")
    if "-----BEGIN" in signed_by:
        # In an inline key, a single dot represents an empty line.
        key = scratch / "key.asc"
        key.write_text("\n".join("" if line == "." else line for line in signed_by.splitlines()) + "\n")
        signed_by = str(key)
    options = [f"signed-by={','.join(signed_by.split())}"] if signed_by else []
    options += ["trusted=yes"] if source.trusted else []
    brackets = f"[{' '.join(options)}] " if options else ""
    return f"deb {brackets}{source.uri} {suite} main\n"


def run_command(arguments: list[str], directory: Path, environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its output. Raises PackageError with its first error line."""
    name = " ".join([Path(arguments[0]).name, arguments[-1]]) if arguments[0] == "apt-get" else Path(arguments[0]).name
    try:
        done = subprocess.run(
            arguments,
            cwd=directory,
            env={**os.environ, "LC_ALL": "C", "DEBIAN_FRONTEND": "noninteractive", **(environment or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise PackageError(f"{name} timed out after {COMMAND_TIMEOUT_S:.0f} s") from None
    if done.returncode != 0:
        lines = [line.strip() for line in done.stdout.splitlines() if line.strip()]
        errors = [line for line in lines if line.startswith(("E:", "Err:", "W:"))] or lines or ["no output"]
        raise PackageError(f"{name} failed: {errors[0]}")
    return done.stdout
