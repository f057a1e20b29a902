"""tools/dev/bootstrap.py: environments are keyed by their inputs, and incomplete ones are rebuilt."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import tomllib
import zipfile
from pathlib import Path

import pytest

from tools.dev import environment as environments
from tools.dev.check_python import PYTHON_MAX
from tools.dev.environment import ROOT


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A small checkout."""
    root = tmp_path / "checkout"
    (root / "coordinator" / "__pycache__").mkdir(parents=True)
    (root / "pyproject.toml").write_text('[project]\nname = "small"\n')
    (root / "requirements.lock").write_text("one==1\n")
    (root / "coordinator" / "main.py").write_text("VALUE = 1\n")
    (root / "coordinator" / "__pycache__" / "main.pyc").write_bytes(b"\0")
    return root


def bare_environment(root: Path, environment: Path, develop: bool) -> None:
    """Create a real virtual environment without pip, which would need a registry."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(environment)], check=True)


def test_environment_is_used_again(checkout: Path, tmp_path: Path) -> None:
    """An unchanged checkout reuses its environment, and that environment's Python runs."""
    made: list[Path] = []

    def make(root: Path, environment: Path, develop: bool) -> None:
        made.append(environment)
        bare_environment(root, environment, develop)

    first = environments.ensure_environment(checkout, tmp_path / "cache", make=make)
    second = environments.ensure_environment(checkout, tmp_path / "cache", make=make)
    assert first == second
    assert made == [first]
    done = subprocess.run([environments.python_of(first), "-c", "print(6 * 7)"], stdout=subprocess.PIPE, check=True)
    assert done.stdout.strip() == b"42"


@pytest.mark.parametrize("name", ["pyproject.toml", "requirements.lock", "coordinator/main.py"])
def test_each_input_changes_the_name(checkout: Path, name: str) -> None:
    """Changing the sources, the project file or the lock file selects a different environment."""
    before = environments.environment_name(checkout, develop=False)
    (checkout / name).write_text("# changed\n")
    assert environments.environment_name(checkout, develop=False) != before


def test_another_path_of_the_same_python_keeps_the_name(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A link or an active virtual environment causes no second installation."""
    before = environments.environment_name(checkout, develop=False)
    monkeypatch.setattr(sys, "executable", "/home/ann/venv/bin/python")
    assert environments.environment_name(checkout, develop=False) == before


def test_the_environment_of_another_python_is_found_if_it_works(
    checkout: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That lets tools/node-leave run offline."""
    cache = tmp_path / "cache"
    made = environments.ensure_environment(checkout, cache, make=bare_environment)
    monkeypatch.setattr(sys, "version", "3.99")
    assert environments.find_runtime_environment(checkout, cache) is None
    (next(made.rglob("site-packages")) / "coordinator.py").touch()
    assert environments.find_runtime_environment(checkout, cache) == made


def test_compiled_files_do_not_change_the_name(checkout: Path) -> None:
    """Bytecode files do not affect the environment's name."""
    before = environments.environment_name(checkout, develop=False)
    (checkout / "coordinator" / "__pycache__" / "main.pyc").write_bytes(b"other")
    assert environments.environment_name(checkout, develop=False) == before


def test_development_environment_ignores_sources(checkout: Path) -> None:
    """Editing the sources keeps the development environment, which uses them in place."""
    before = environments.environment_name(checkout, develop=True)
    (checkout / "coordinator" / "main.py").write_text("VALUE = 2\n")
    assert environments.environment_name(checkout, develop=True) == before


def test_interrupted_environment_is_rebuilt(checkout: Path, tmp_path: Path) -> None:
    """An environment whose creation was interrupted is removed and rebuilt."""

    def cut_off(root: Path, environment: Path, develop: bool) -> None:
        environment.mkdir()
        (environment / "left over").write_text("x")
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        environments.ensure_environment(checkout, tmp_path / "cache", make=cut_off)
    made = environments.ensure_environment(checkout, tmp_path / "cache", make=bare_environment)
    assert not (made / "left over").exists()
    assert environments.python_of(made).exists()


def test_two_starts_make_one_environment(checkout: Path, tmp_path: Path) -> None:
    """Tools that start concurrently create the environment only once."""
    made: list[Path] = []

    def make(root: Path, environment: Path, develop: bool) -> None:
        made.append(environment)
        environment.mkdir()

    def start() -> None:
        environments.ensure_environment(checkout, tmp_path / "cache", make=make)

    threads = [threading.Thread(target=start) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(made) == 1


def test_unused_environments_are_removed(checkout: Path, tmp_path: Path) -> None:
    """Creating an environment removes only those that have been unused for a long time."""
    cache = tmp_path / "cache"
    for name, age_s in (("old", 40 * 86_400), ("recent", 60)):
        (cache / name).mkdir(parents=True)
        stamp = cache / name / environments.STAMP_NAME
        stamp.touch()
        os.utime(stamp, (stamp.stat().st_mtime - age_s,) * 2)
    environments.ensure_environment(checkout, cache, make=bare_environment)
    assert not (cache / "old").exists()
    assert (cache / "recent").exists()


@pytest.mark.parametrize("has_proc", [True, False])
def test_an_environment_in_use_is_never_removed(
    checkout: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_proc: bool
) -> None:
    """An environment is kept while a process runs from it, however old its last-use stamp is."""
    if not has_proc:
        if shutil.which("ps") is None:
            pytest.skip("needs ps")
        monkeypatch.setattr(environments, "PROCESSES", tmp_path / "nosuch")
    cache = tmp_path / "cache"
    old = cache / "old"
    bare_environment(checkout, old, develop=False)
    (old / environments.STAMP_NAME).touch()
    os.utime(old / environments.STAMP_NAME, (0, 0))
    command = [str(environments.python_of(old)), "-c", "print(flush=True); input()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout is not None
        worker.stdout.readline()
        environments.remove_unused(cache)
        assert old.exists()
        worker.communicate(b"\n")
    environments.remove_unused(cache)
    assert not old.exists()


def test_failed_installation_gives_a_one_line_error(tmp_path: Path) -> None:
    """A failed program is reported with the last error that it printed."""
    script = "import sys; print('working'); print('ERROR: no such package: nosuch'); sys.exit(3)"
    with pytest.raises(
        environments.InstallError, match=r"^installing failed \(exit status 3\): ERROR: no such package"
    ):
        environments.run([sys.executable, "-c", script], "installing")


def test_unwritable_cache_gives_a_one_line_error(checkout: Path, tmp_path: Path) -> None:
    """If the cache directory cannot be created, the error suggests setting XDG_CACHE_HOME."""
    (tmp_path / "file").write_text("")
    with pytest.raises(environments.InstallError, match="set XDG_CACHE_HOME"):
        environments.ensure_environment(checkout, tmp_path / "file" / "cache", make=bare_environment)


def test_missing_python_gives_a_one_line_error(tmp_path: Path) -> None:
    """Without Python, the tool prints one line of advice and exits with status 1."""
    for program in ("dirname", "sh"):
        found = next(path for folder in ("/bin", "/usr/bin") if (path := Path(folder) / program).exists())
        (tmp_path / program).symlink_to(found)
    done = subprocess.run(
        [ROOT / "tools" / "quickstart"], env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 1
    assert done.stderr.count("\n") == 1
    assert "needs Python 3.14 or 3.15" in done.stderr


def choose_python(directory: Path, pythons: dict[str, str], tool: str = "quickstart", **variables: str) -> str:
    """Return the command that a tool starts with. Each of `pythons` runs its statement before it is checked."""
    (directory / "dirname").symlink_to(str(shutil.which("dirname")))
    for name, statement in pythons.items():
        code = f"import runpy, sys; {statement}; del sys.argv[:2]; runpy.run_path(sys.argv[0], run_name='__main__')"
        check = shlex.join([sys.executable, "-c", code])
        (directory / name).write_text(f'#!/bin/sh\ncase "$2" in *bootstrap.py) echo {name};; *) {check} "$@";; esac\n')
        (directory / name).chmod(0o755)
    environment = {"PATH": str(directory), **variables}
    return subprocess.check_output([ROOT / "tools" / tool], env=environment, text=True).strip()


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param("sys.exit(127)", id="dead shim"),
        pytest.param("sys.version_info = (3, 13, 0)", id="too old"),
        pytest.param("sys.version_info = (3, 99, 0)", id="too new"),
        pytest.param("sys.modules.update(pip=None, ensurepip=None)", id="no pip"),
        pytest.param("sys.modules.update(_sqlite3=None)", id="no sqlite"),
    ],
)
def test_the_first_python_that_works_is_chosen(tmp_path: Path, fault: str) -> None:
    """A supported version goes before the system's default, unless it is broken."""
    assert choose_python(tmp_path, {"python3": "pass", "python3.15": "pass", "python3.14": fault}) == "python3.15"


def test_a_named_python_is_used(tmp_path: Path) -> None:
    """PYTHON goes before the preferred version."""
    assert choose_python(tmp_path, {"mine": "pass", "python3.14": "pass"}, PYTHON="mine") == "mine"


def test_install_keeps_to_the_active_environment(tmp_path: Path) -> None:
    """The preferred Python further down the PATH is outside that environment."""
    assert choose_python(tmp_path, {"python3": "pass", "python3.14": "pass"}, "install") == "python3"


@pytest.mark.parametrize("tool", ["quickstart", "clusterctl", "node-join", "node-leave"])
def test_a_launcher_uses_the_active_installation(tmp_path: Path, tool: str) -> None:
    """It installs nothing, although the preferred Python on the PATH is another one, which lacks the package."""
    bare_environment(ROOT, tmp_path / "other", develop=False)
    (tmp_path / "python3.14").write_text(f'#!/bin/sh\nexec {environments.python_of(tmp_path / "other")} "$@"\n')
    (tmp_path / "python3.14").chmod(0o755)
    path = os.pathsep.join([str(Path(sys.executable).parent), str(tmp_path), os.defpath])
    variables = {"PATH": path, "HOME": str(tmp_path), "PIP_NO_INDEX": "1"}
    done = subprocess.run([ROOT / "tools" / tool, "--nosuch"], env=variables, capture_output=True, text=True)
    assert f"using {Path(sys.executable).with_name('clusterctl')}" in done.stderr
    assert done.returncode == 2, "clusterctl refuses the option"
    assert not (tmp_path / ".cache" / "coordinator").exists()


def test_a_checkout_or_another_clusterctl_is_no_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes has a program of that name, and Python can import the package from the current directory."""
    bare_environment(ROOT, tmp_path, develop=False)
    python = environments.python_of(tmp_path)
    python.with_name("clusterctl").touch(mode=0o755)
    monkeypatch.setenv("PATH", str(python.parent))
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.chdir(ROOT)
    assert environments.find_active_clusterctl() is None


def test_images_and_launchers_follow_the_supported_pythons() -> None:
    """A new classifier in pyproject.toml, or a new version in .python-version, cannot leave them behind."""
    supported = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    preferred = (ROOT / ".python-version").read_text().strip()
    assert supported[-1] == ".".join(map(str, PYTHON_MAX))
    candidates = re.findall(r"python(3\.\d+)", (ROOT / "tools/dev/run").read_text())
    assert candidates[0] == preferred
    assert sorted(candidates) == supported
    for name in ("Dockerfile", "Dockerfile.windows"):
        assert f"ARG BASE=python:{preferred}-" in (ROOT / "tools/deploy/docker" / name).read_text()


def test_unknown_tool_is_a_usage_error() -> None:
    """An unknown tool name lists the tools and exits with status 2."""
    script = ROOT / "tools" / "dev" / "bootstrap.py"
    done = subprocess.run([sys.executable, script, "nosuch"], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "quickstart" in done.stderr


def test_lock_has_only_pins_with_hashes() -> None:
    """The lock names no index, URL or path, so it works with any mirror."""
    assert "://" not in (ROOT / "requirements.lock").read_text()
    for line in environments.locked_requirements(ROOT):
        assert re.fullmatch(r"[\w.-]+==[\w.]+( ; .*?)?( --hash=sha256:[0-9a-f]{64})+", line)


def test_a_package_with_another_hash_is_refused(checkout: Path, tmp_path: Path) -> None:
    """The same wheel installs only when the lock has its hash."""
    wheel = tmp_path / "one-1-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("one-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: one\nVersion: 1\n")
        archive.writestr("one-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("one-1.dist-info/RECORD", "")
    environment = tmp_path / "environment"
    bare_environment(checkout, environment, develop=False)
    [uv] = [line for line in environments.locked_requirements(ROOT) if line.startswith("uv==")]

    def install(locked_hash: str) -> None:
        (checkout / "requirements.lock").write_text(f"one==1 --hash=sha256:{locked_hash}\n{uv}\n")
        arguments = ["--offline", "--no-cache", f"--find-links={tmp_path}", "one"]
        environments.install_locked(checkout, environments.python_of(environment), arguments, "installing")

    with pytest.raises(environments.InstallError, match="Hash mismatch"):
        install("0" * 64)
    install(hashlib.sha256(wheel.read_bytes()).hexdigest())


def test_uv_uses_the_settings_of_pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Settings keep pip's precedence, and an explicit uv variable overrides them."""
    monkeypatch.setattr(os, "environ", {"UV_INSECURE_HOST": "mine.example"})
    settings = {
        ":env:.index-url": "https://environment.example/simple",
        ":env:.default-timeout": "180.0",
        "download.proxy": "http://unused.example",
        "global.index-url": "https://global.example/simple",
        "global.extra-index-url": "\nhttps://a.example\nhttps://b.example",
        "global.find-links": f"{tmp_path} {tmp_path}/missing https://c.example",
        "global.trusted-host": "a.example",
        "install.cert": "/my ca.pem",
        "install.no-index": "true",
    }
    arguments, variables = environments.uv_settings("\n".join(f"{name}={value!r}" for name, value in settings.items()))
    assert arguments == ["--no-index"]
    assert variables == environments.uv_settings("")[1] | {
        "UV_INDEX_URL": "https://environment.example/simple",
        "UV_EXTRA_INDEX_URL": "https://a.example https://b.example",
        "UV_FIND_LINKS": f"{tmp_path},https://c.example",
        "UV_HTTP_TIMEOUT": "180",
        "SSL_CERT_FILE": "/my ca.pem",
    }


def test_the_lock_pins_every_dependency() -> None:
    """requirements.lock pins every dependency in pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    own_extras = [line for line in extras["dev"] if line.startswith(project["name"])]
    wanted = [line for line in extras["dev"] + project["dependencies"] if line not in own_extras]
    for extra in re.findall(r"[\[,]([\w-]+)", " ".join(own_extras)):
        wanted += extras[extra]
    names = {re.split(r"[<>=!;\[ ]", line, maxsplit=1)[0].lower().replace("_", "-") for line in wanted}
    pinned = {line.split("==")[0].lower().replace("_", "-") for line in environments.locked_requirements(ROOT)}
    assert names - {project["name"]} <= pinned


@pytest.mark.parametrize(
    ("package", "module", "pattern"),
    [
        ("protobuf", "task_pb2.py", r"Protobuf Python Version: ([\d.]+)"),
        ("grpcio", "task_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '([\d.]+)'"),
    ],
)
def test_the_bounds_match_the_generated_code(package: str, module: str, pattern: str) -> None:
    """Generated code refuses an older runtime at import, so a new generator must raise the bound."""
    [version] = re.findall(pattern, (ROOT / "coordinator/api/v1" / module).read_text())
    assert f"{package}>={version}" in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
