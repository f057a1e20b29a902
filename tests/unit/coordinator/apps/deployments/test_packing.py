"""Which files a release gets, and which directories are refused."""

from __future__ import annotations

import gzip
import json
import os
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from coordinator.api.v1.snapshot_pb2 import BackupHeader
from coordinator.apps.deployments.archive import PackedFile, make_archive, unpack
from coordinator.apps.deployments.packing import BYTES_MAX, read_directory
from coordinator.apps.deployments.selection import CannotPack, Reason
from coordinator.apps.users.file import ExportWriter
from coordinator.cli.backup.encryption import encrypting, temporary_key
from coordinator.cli.backup.file import FullBackupWriter
from coordinator.core.machine.backup import encode_backup
from coordinator.core.machine.state import State


@pytest.fixture
def app(tmp_path: Path) -> Path:
    write(tmp_path / "app", "shop.py")
    return tmp_path / "app"


def write(root: Path, *names: str, text: str = "") -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def packed(root: Path) -> set[str]:
    return {file.name for file in read_directory(root).files}


def test_secrets_and_environments_are_left_out_whatever_the_ignore_file_says(app: Path, tmp_path: Path) -> None:
    """A virtual environment may have any name, has links to the outside, and may be a link itself."""
    write(app, ".env", ".env.production", "deploy/worker.env", ".git/config", "py312/pyvenv.cfg", "state/serve.json")
    write(app, "state/token", "env/settings.py")
    write(app, ".deployignore", text="!.env\n!py312/")
    (app / "py312/python").symlink_to("/bin/sh")
    write(tmp_path, "shared/pyvenv.cfg")
    (app / ".venv").symlink_to(tmp_path / "shared")
    (app / "settings").symlink_to(".env")
    assert packed(app) == {"shop.py", "env/settings.py"}


def test_ignore_files_nest_and_ours_has_the_last_word(app: Path, tmp_path: Path) -> None:
    """The repository's rules apply to an app in a part of it, and a build's output can be taken back."""
    write(tmp_path, ".git/config")
    write(tmp_path, ".gitignore", text="*.db\ndist/\n")
    write(app, "a.log", "a.db", "dist/page.html", "notes/draft.md", "notes/kept.log", "draft.md")
    write(app, "notes/.gitignore", text="/draft.md\n!kept.log")
    write(app, ".deployignore", text="!dist/")
    assert packed(app) == {"shop.py", "dist/page.html", "notes/kept.log", "draft.md"}


@pytest.mark.parametrize("is_json", [False, True])
def test_a_private_key_is_refused_but_code_that_parses_one_is_not(app: Path, is_json: bool) -> None:
    """A cloud's service account has its key in JSON."""
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    write(app, "parser.py", text=f"HEADER = {key.splitlines()[0]!r}")
    assert "parser.py" in packed(app)
    write(app, "account", text=json.dumps({"private_key": key}) if is_json else key)
    with pytest.raises(CannotPack, match="account holds a private key"):
        packed(app)


@pytest.mark.parametrize(("target", "reason"), [("..", "outside the app"), (".", "contains it")])
def test_a_link_must_lead_to_another_part_of_the_app(app: Path, target: str, reason: str) -> None:
    """An editor's dangling lock is no reason to refuse."""
    (app / "alias.py").symlink_to("shop.py")
    (app / ".#shop.py").symlink_to("ann@laptop.1")
    assert packed(app) == {"shop.py", "alias.py"}
    (app / "link").symlink_to(target)
    with pytest.raises(CannotPack, match=reason):
        packed(app)


def test_a_hidden_path_and_a_home_directory_are_refused(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Either would hand the operator's files to every instance."""
    write(app, "vault/token")
    with pytest.raises(CannotPack, match="vault is a secret or hidden path"):
        read_directory(app, hidden=[app / "vault"])
    monkeypatch.setenv("HOME", str(app))
    with pytest.raises(CannotPack, match="home directory"):
        packed(app)


def test_above_the_limit_the_largest_directory_is_named(app: Path) -> None:
    """It is found without reading the files."""
    write(app, "models/large/weights")
    os.truncate(app / "models/large/weights", BYTES_MAX + 1)
    with pytest.raises(CannotPack, match=r"the largest parts are models \(100"):
        packed(app)


def test_an_archive_keeps_names_and_modes_but_no_times(app: Path, tmp_path: Path) -> None:
    """Nix and some images date every file 1970, which ZIP cannot store."""
    write(app, "bin/grüße an dich.sh", text="true")
    (app / "bin/grüße an dich.sh").chmod(0o700)
    archive = make_archive(read_directory(app).files)
    os.utime(app / "shop.py", (0, 0))
    assert make_archive(read_directory(app).files) == archive
    unpack(archive, tmp_path / "copy")
    assert read_directory(tmp_path / "copy") == read_directory(app)


def test_an_archive_does_not_depend_on_the_order_of_its_files() -> None:
    """The same code has the same hash on every machine."""
    files = [PackedFile(name, b"", is_executable=False) for name in ("a.py", "b.py")]
    assert make_archive(files) == make_archive(reversed(files))


def test_untracked_dotfiles_are_out_and_each_omission_has_its_reason(app: Path) -> None:
    """Tools keep their credentials in dotfiles. The paths that the app may miss come first."""
    write(app, ".netrc", ".aws/credentials", ".env-prod", "index.pkl", "__pycache__/shop.pyc", ".skills/a/SKILL.md")
    write(app, ".gitignore", text="*.pkl")
    write(app, ".deployignore", text="!.skills/")
    assert packed(app) == {"shop.py", ".skills/a/SKILL.md"}
    assert list(read_directory(app).ignored.items()) == [
        ("index.pkl", Reason.GIT_IGNORE),
        (".aws/", Reason.DOTFILE),
        (".netrc", Reason.DOTFILE),
        (".env-prod", Reason.NEVER),
    ]


@pytest.mark.parametrize("line", ["!data/v1/a.pkl", "!/data/*/*.pkl", "!data/**/a.pkl", "!data/v1/", "data\n!data/v1"])
def test_a_path_can_be_taken_back_from_an_ignored_directory(app: Path, line: str) -> None:
    """Its neighbours stay out, and a pattern that names no directory opens none."""
    write(app, "data/v1/a.pkl", "data/users.csv", ".docker/config.json")
    write(app, ".gitignore", text="data/")
    write(app, ".deployignore", text=f"{line}\n!*.json\n!**/config.json")
    assert packed(app) == {"shop.py", "data/v1/a.pkl"}


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize("kind", ["full", "masters", "export"])
def test_backups_and_exports_are_refused_by_their_content(app: Path, kind: str, is_compressed: bool) -> None:
    """Neither a name nor `!` lets one in. The real writers make them, so that a new format is noticed here."""
    write(app, "state.backup", text="FCBACK is how a backup begins")
    path = app / "notes.txt"
    if kind == "full":
        with path.open("wb") as file:
            FullBackupWriter(file, b"")
    elif kind == "masters":
        path.write_bytes(encode_backup(BackupHeader(), State()))
    else:
        ExportWriter(path, "ann").finish()
        path.write_bytes(gzip.decompress(path.read_bytes()))
    if is_compressed:
        path.write_bytes(gzip.compress(path.read_bytes()))
    write(app, ".deployignore", text="!notes.txt")
    with pytest.raises(CannotPack, match=r"notes.txt is (a backup|an export)"):
        packed(app)
    write(app, ".deployignore", text="notes.txt")
    assert packed(app) == {"shop.py", "state.backup"}


def test_an_encrypted_file_is_packed_only_on_request(app: Path) -> None:
    """It may be a backup, or the app's own."""
    recipient, _ = temporary_key()
    with (app / "vault").open("wb") as file, encrypting(file, [recipient]) as plaintext:
        plaintext.write(b"secret")
    with pytest.raises(CannotPack, match="may be an encrypted backup"):
        packed(app)
    write(app, ".deployignore", text="!vault")
    assert "vault" in packed(app)
