"""Finding Consul or a Debian mirror to install it from, and the error when neither is available."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tools.dev.bootstrap import main
from tools.dev.debian_package import CONSUL, PackageError, find, install, machine_sources, parse_deb822, parse_one_line

DEB822 = """\
# A comment.
Types: deb deb-src
URIs: http://mirror.example/debian https://other.example/debian
Suites: trixie trixie-updates
Components: main contrib
Signed-By:
 -----BEGIN PGP PUBLIC KEY BLOCK-----
 .
 mQINBGPL0BUBEADmW5NdOOHwPIJlgPu6JDcKw/NZJPR8lsD3K87ZM18gzyQZJD+w
 -----END PGP PUBLIC KEY BLOCK-----

Types: deb
URIs: http://security.example/debian-security
Suites: trixie-security
Components: main
Enabled: yes

Types: deb
URIs: http://disabled.example/debian
Suites: trixie
Components: main
Enabled: no
"""

ONE_LINE = """\
# deb http://commented.example/debian trixie main
deb-src http://source.example/debian trixie main
deb [arch=amd64 signed-by=/etc/keys/vendor.gpg] https://vendor.example/apt stable vendor
deb [trusted=yes] http://mirror.example/debian/ trixie main contrib # near us
deb http://mirror.example/debian trixie-updates main
"""


def test_deb822_sources() -> None:
    """A stanza yields one source per URI and keeps its inline key. Disabled stanzas yield none."""
    sources = parse_deb822(DEB822)
    assert [source.uri for source in sources] == [
        "http://mirror.example/debian",
        "https://other.example/debian",
        "http://security.example/debian-security",
    ]
    assert sources[0].signed_by.startswith("-----BEGIN")
    assert sources[0].signed_by.splitlines()[1] == "."
    assert [source.may_be_debian for source in sources] == [True, True, False]


def test_one_line_sources() -> None:
    """Options are parsed, comments and deb-src lines are skipped, and only Debian's main archive is a candidate."""
    sources = parse_one_line(ONE_LINE)
    assert [(source.uri, source.signed_by, source.trusted) for source in sources] == [
        ("https://vendor.example/apt", "/etc/keys/vendor.gpg", False),
        ("http://mirror.example/debian/", "", True),
        ("http://mirror.example/debian", "", False),
    ]
    assert [source.may_be_debian for source in sources] == [False, True, False]


def test_machine_sources_are_read_once_each(tmp_path: Path) -> None:
    """Both formats are read, other file extensions are ignored, and duplicate mirrors count once."""
    (tmp_path / "sources.list").write_text(ONE_LINE)
    (tmp_path / "sources.list.d").mkdir()
    (tmp_path / "sources.list.d" / "debian.sources").write_text(DEB822)
    (tmp_path / "sources.list.d" / "old.list.disabled").write_text("deb http://old.example/debian trixie main\n")
    uris = [source.uri for source in machine_sources(tmp_path)]
    assert uris == ["http://mirror.example/debian/", "https://other.example/debian"]
    assert machine_sources(tmp_path / "nothing") == []


def test_consul_is_found_on_the_path_and_in_the_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Consul on the PATH takes precedence over the cached copy. With neither, none is found."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    assert find(CONSUL) is None
    cached = tmp_path / "cache" / "coordinator" / "consul-1.8.7" / "usr" / "bin" / "consul"
    on_path = tmp_path / "bin" / "consul"
    for program in (cached, on_path):
        program.parent.mkdir(parents=True)
        program.write_text("#!/bin/sh\n")
        os.chmod(program, 0o755)
        assert find(CONSUL) == program
        assert install(CONSUL) == program


def test_missing_apt_gives_a_one_line_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without apt, the tool fails with a one-line error and writes nothing."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with pytest.raises(PackageError):
        install(CONSUL)
    assert main(["install-consul"]) == 1
    said = capsys.readouterr().err
    assert said == "tools/install-consul: apt-get not found; install Consul and add it to PATH\n"
    assert not (tmp_path / "cache").exists()


def test_a_person_is_told_how_to_put_consul_on_the_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A script still gets only the path."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    CONSUL.cached.parent.mkdir(parents=True)
    CONSUL.cached.touch(mode=0o755)
    assert main(["install-consul"]) == 0
    assert capsys.readouterr() == (f"{CONSUL.cached}\n", "")

    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert main(["install-consul"]) == 0
    assert f'export PATH="$PATH":{CONSUL.cached.parent}' in capsys.readouterr().err
