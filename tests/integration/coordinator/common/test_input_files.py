"""Every kind of file that an operator gives us is read by the same rules."""

import codecs
import io
import os
import re
import subprocess
from pathlib import Path
from unittest import mock

import click
import pyrage
import pytest
from click.testing import CliRunner

from coordinator.api.v1 import types_pb2
from coordinator.apps.common.providers import OPENAI
from coordinator.apps.deployments.selection import _read_ignore_files
from coordinator.apps.secrets.client import SecretsClient
from coordinator.cli.backup.encryption import read_identities
from coordinator.cli.main import cli
from coordinator.common.config.env_file import read_env_file
from coordinator.common.config.loader import load
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.console.session import Session
from coordinator.common.discovery.consul_access import read_token
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.features.cron.cli.job_file import load_jobs
from coordinator.fleet.monitoring.alerts.cli.rule_file import load_rules
from coordinator.fleet.tasks.cli.conversation import read_line
from coordinator.fleet.tasks.cli.options import _read_arguments
from tools.dev.environment import ROOT
from worker_agent.base.process.confinement.policy import DaemonFiles
from worker_agent.cluster.cron.command import build_arguments
from worker_agent.runtime.llm.accounts import Accounts

MASTER = 'masters.m1 = {grpc_address = "a:1", peer_address = "a:2", http_address = "a:3"}\n'
JOB = 'id: a\nschedule: "@daily"\n'
TOML_JOB = 'id = "a"\nschedule = "@daily"\n'
MANIFEST = """kind: CronJob
metadata: {name: a}
spec:
  schedule: "@daily"
  jobTemplate: {spec: {template: {spec: {containers: [{command: [echo], args: [ARGUMENT]}]}}}}
"""
AGE_KEY = str(pyrage.x25519.Identity.generate())
MARKS = {"utf-8": codecs.BOM_UTF8, "utf-16-le": codecs.BOM_UTF16_LE, "utf-16-be": codecs.BOM_UTF16_BE}


class Failed(Exception):
    """A command has failed, with this output."""


REFUSALS = (CoordinatorError, click.BadParameter, Failed)


def clusterctl(*arguments, piped):
    result = CliRunner().invoke(cli, arguments, input=piped.read_bytes(), catch_exceptions=False)
    if result.exit_code:
        raise Failed(result.stderr)
    return result.stdout


def import_jobs(path):
    return clusterctl("cron", "import", "-", "--host", "h", "--user", "u", "--time-zone", "UTC", piped=path)


def import_manifests(path):
    return clusterctl("cron", "import", str(path), piped=path)


def set_secret(path):
    client = mock.create_autospec(SecretsClient, instance=True)
    with mock.patch.object(Session, "client", return_value=client):
        clusterctl("secrets", "set", "ann", "password", piped=path)
    return client.set.call_args.args[1]


def mint_token(path):
    with mock.patch("coordinator.features.auth.tokens.cli.commands.mint_user_token", lambda secret, *_, **__: secret):
        return clusterctl("tokens", "mint", "ann", piped=path)


def chat_lines(path):
    with path.open() as pipe, mock.patch("sys.stdin", pipe):
        return [read_line(""), read_line("")]


def job_environment(path):
    spec = types_pb2.CronJobSpec(command=["/usr/bin/env", "-0"], secret_files={"KEY": str(path)})
    done = subprocess.run(build_arguments(spec), input=b"1", env={"LC_ALL": "C"}, capture_output=True)
    if done.returncode:
        raise Failed(done.stderr.decode())
    return done.stdout.decode()


def api_key(path):
    return Accounts(LlmSettings(api_key_file=str(path)), {}).get(OPENAI).key


def arguments(path):
    return _read_arguments(f"@{path}")


def first_command(path):
    return load_jobs(path).jobs[0].command


KINDS = {
    "cluster.toml": (MASTER + "worker.labels.a = 'é'\n", lambda path: load(path).worker.labels, (("a", "é"),)),
    "worker.env": ('A=é\nB="x\ny"\n', read_env_file, {"A": "é", "B": "x\ny"}),
    "jobs.yaml": (JOB + "command: [é]\n", first_command, ("é",)),
    "jobs.toml": (TOML_JOB + "command = ['é']\n", first_command, ("é",)),
    "jobs.json": ('{"id": "a",\n"schedule": "@daily", "command": ["é"]}\n', first_command, ("é",)),
    "alerts.yaml": (
        "alerts:\n- {name: a, condition: response_time > 3s, summary: é}\n",
        lambda path: load_rules(path)[0].summary,
        "é",
    ),
    "crontab": ("@daily /bin/echo é\n", lambda path: "- /bin/echo é\n" in import_jobs(path), True),
    "manifest.yaml": (MANIFEST.replace("ARGUMENT", "é"), lambda path: "- é\n" in import_manifests(path), True),
    "arguments.json": ('{"a": "é"}\n', arguments, {"a": "é"}),
    "secret": (" é \n", set_secret, " é "),
    "job-secret": ("é\n", job_environment, "LC_ALL=C\0KEY=é\0"),
    "service-token": ("abc\n", mint_token, "abc\n"),
    "consul-token": ("abc\n", lambda path: read_token(str(path)), "abc"),
    "api-key": ("abc\n", api_key, "abc"),
    "age-key": (f"# é\n{AGE_KEY}\n", lambda path: str(read_identities(path)[0]), AGE_KEY),
    "ignore": ("!é\n", lambda path: next(_read_ignore_files(path.parent, [path.name]))[2], ["é"]),
    "chat": ("é\nb", chat_lines, ["é", "b"]),
}
"""By file name: a text, a function that reads the file as the product does, and the right result."""
if os.name != "posix":
    del KINDS["job-secret"]


def refusal(read, path, content):
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    with pytest.raises(REFUSALS) as raised:
        read(path)
    return str(raised.value)


@pytest.mark.parametrize("name", KINDS)
def test_each_encoding_and_line_end_gives_the_same_result(tmp_path, name):
    """A byte order mark is honoured, and is never part of a value."""
    text, read, expected = KINDS[name]
    windows_text = text.replace("\n", "\r\n")
    contents = [text.encode(), *(mark + windows_text.encode(encoding) for encoding, mark in MARKS.items())]
    for content in contents:
        (tmp_path / name).write_bytes(content)
        assert read(tmp_path / name) == expected, content


@pytest.mark.parametrize("name", KINDS)
def test_other_encodings_are_refused_with_the_source_and_the_remedy(tmp_path, name):
    """Nothing is guessed or replaced, and the error does not quote the content."""
    _, read, _ = KINDS[name]
    contents = ["hunter2é\n".encode(encoding) for encoding in ("cp1252", "utf-16-le", "utf-32")]
    cut_short = "hunter2".encode("utf-16")[:-1]
    for content in (*contents, cut_short):
        message = refusal(read, tmp_path / name, content)
        assert re.search(f"({name}|standard input):.* save it as UTF-8", message), content
        assert "hunter" not in message


def test_no_module_decodes_files_by_itself():
    """Only the one reader knows about marks, so that all inputs have one policy."""
    sources = [path for path in (ROOT / "coordinator").rglob("*.py") if "_pb2" not in path.name]
    own_reader = re.compile(r"utf.8.sig|BOM_UTF|click\.open_file|import webencodings")
    assert [path.name for path in sources if own_reader.search(path.read_text("utf-8"))] == ["decoding.py"]


def test_a_secret_keeps_its_inner_line_ends(tmp_path):
    """A secret is an exact value, and its limit does not depend on its encoding."""
    path = tmp_path / "secret"
    for value in ("a\r\nb\rc", "x" * (16 << 10)):
        path.write_bytes(f"{value}\r\n".encode("utf-16"))
        assert set_secret(path) == value
    assert "exceeds" in refusal(set_secret, path, "é" * 100_000)


def test_a_piped_line_is_read_before_the_pipe_closes():
    """A script can wait for the reply to its first line, however short that is."""
    read_end, write_end = os.pipe()
    with open(read_end) as pipe, io.FileIO(write_end, "w") as script, mock.patch("sys.stdin", pipe):
        script.write(b"y\n")
        assert read_line("") == "y"
        script.close()
        with pytest.raises(EOFError):
            read_line("")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("command: [a, 2026-02-30]", "line 3: .*timestamp.*; quote it"),
        ("command: [a, 2026-02-28]", r"command .*element \[1\] is a date or time; quote it"),
        ("command: [a, b, no]", r"command .*element \[2\] is a boolean; quote it"),
        ("command: [a, =]", "line 3.*; quote it"),
        ("command: [ls, *.txt]", "line 3.*; quote it"),
        ("command: [a, {{ b }}]", "line 3.*; quote it"),
        ("command: [!!bool maybe, !!int '']", "line 3: .*; quote it"),
        ("command: [!!timestamp a]", "line 3: .*; quote it"),
        ("environment: {PORT: 80}", "PORT is a number; quote it"),
        ("environment: {ON: a}", "a name is a boolean; quote it"),
        ("description: 1.10", "description = 1.1 .*a number; quote it"),
        ("description: note: a", "line 3.*; quote it"),
        ("description: \x1b", "line 3.*control character"),
        ("\tdescription: a", "line 3.*tab"),
        (r'description: "\UFFFFFFFF"', "line 3.*backslash"),
        (r'command: ["C:\Users\ann"]', "line 3.*single quotes"),
        (
            r'command: ["C:\tools\backup.exe"]',
            r"element \[0\] has the control character U\+0009.*single quotes",
        ),
        (r'command: ["C:\Programs\a.exe"]', r"U\+2029"),
        (r'command: [a, "--to=D:\backup"]', r"element \[1\] has the control character U\+0008"),
        (r'command: [a, "C:\\Scripts\backup.ps1"]', r"element \[1\] .*U\+0008"),
        (r'command: [a, ".\tools\run.py"]', r"element \[1\] .*U\+0009"),
        (r'working_directory: "work\new"', r"working_directory .*U\+000A"),
        (r'secret_files: {KEY: "keys\first"}', r"secret_files.KEY .*U\+000C"),
        (r'environment: {DIR: "C:\temp"}', r"environment.DIR .*U\+0009"),
    ],
)
def test_a_mistake_in_yaml_is_named_with_its_remedy(tmp_path, line, expected):
    """The error has the line or the element."""
    assert re.search(expected, refusal(load_jobs, tmp_path / "jobs.yaml", f"{JOB}{line}\n"))


@pytest.mark.parametrize(
    ("name", "text", "read", "expected"),
    [
        ("jobs.yaml", "id: a\nschedule: */5 * * * *\n", load_jobs, "line 2.*quote the schedule"),
        ("jobs.yaml", "- schedule: @daily\n", load_jobs, "line 1.*quote the schedule"),
        ("jobs.toml", 'id = "a"\nschedule = @daily\n', load_jobs, "jobs.toml:2: .*quote it"),
        ("jobs.toml", TOML_JOB + "description = 2026-02-30\n", load_jobs, "jobs.toml:3: .*quote it"),
        ("jobs.json", '{\n"id": "C:\\data"}', load_jobs, "line 2.*each backslash twice"),
        ("jobs.json", "9" * 5_000, load_jobs, "digits"),
        ("jobs.toml", "a = " + "9" * 5_000, load_jobs, "digits"),
        ("manifest.yaml", MANIFEST.replace("ARGUMENT", "2026-02-30"), import_manifests, "line 5: .*quote it"),
        ("manifest.yaml", MANIFEST.replace("ARGUMENT", "no"), import_manifests, r"args\[0\] .*quote it"),
        ("cluster.toml", MASTER + r'cluster.data_directory = "C:\Users"', load, "cluster.toml:2: .*single quotes"),
        ("jobs.yaml", "```yaml\nid: a\n```\n", load_jobs, "line 1.*Markdown fence"),
        ("jobs.yaml", "id:\xa0a\nschedule: b\n", load_jobs, "no-break space"),
        ("jobs.toml", 'id =\xa0"a"\n', load_jobs, "jobs.toml:1: .*no-break space"),
        ("arguments.json", "// a\n{}", arguments, "arguments.json: .*line 1.*no comments"),
        ("a.env", "A=1\n\ufeffB=2\n", read_env_file, "line 2: .*byte order mark"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_a_mistake_in_any_format_is_named(tmp_path, name, text, read, expected):
    """No parser's own exception escapes."""
    assert re.search(expected, refusal(read, tmp_path / name, text))


@pytest.mark.parametrize(
    ("name", "form", "read"),
    [
        ("cluster.toml", "\na = DEEP", load),
        ("jobs.toml", "\na = DEEP", load_jobs),
        ("jobs.json", "\nDEEP", load_jobs),
        ("jobs.yaml", "\nDEEP", load_jobs),
        ("alerts.yaml", "\nDEEP", load_rules),
        ("manifest.yaml", "\nkind: DEEP", import_manifests),
        ("arguments.json", '\n{"a": DEEP}', arguments),
    ],
)
@pytest.mark.parametrize("depth", [201, 200_000])
def test_deep_nesting_is_refused_with_the_limit(tmp_path, name, form, read, depth):
    """The limit is the same in every format."""
    message = refusal(read, tmp_path / name, form.replace("DEEP", "[" * depth + "]" * depth))
    assert re.search(r"\b2: is nested more than 200 levels", message)


def test_only_real_nesting_counts(tmp_path):
    """The limit itself is allowed, brackets in strings and comments are text, and a dotted key nests."""
    path = tmp_path / "file.toml"
    path.write_text('{"a": ' + "[" * 199 + "]" * 199 + "}")
    assert "a" in arguments(path)
    brackets = "[" * 300
    path.write_text(f"# {brackets}\n{TOML_JOB}command = ['{brackets}', \"\\\"{brackets}\", '''\n{brackets}''']")
    assert first_command(path) == (brackets, f'"{brackets}', brackets)
    assert "nested more than" in refusal(load, path, "a." * 500 + "a = 1")


@pytest.mark.parametrize(
    "option",
    [
        "cluster.data_directory = PATH",
        "security.directory = PATH",
        "llm.api_key_file = PATH",
        "browser.executable = PATH",
        "backup.url = PATH",
        "worker.hidden_paths = [PATH]",
        "sandbox.read_only_paths = [PATH]",
        "provisioner.stop_command = [PATH]",
        "shard_provisioner.start_command = [PATH]",
    ],
)
def test_a_path_with_a_control_character_is_refused(tmp_path, option):
    """Escapes in double quotes have changed the path."""
    message = refusal(load, tmp_path / "cluster.toml", MASTER + option.replace("PATH", r'"D:\fleet\temp"'))
    assert re.search(r"cluster.toml:2: .* has the control character U\+000C; .*single quotes", message)


def test_other_values_may_have_control_characters(tmp_path):
    """A script has several lines, and a path in single quotes keeps its backslashes."""
    path = tmp_path / "jobs.yaml"
    path.write_text(JOB + r"""command: ['C:\tools\python.exe', -c, "if a==b:\n\tpass"]""")
    assert first_command(path) == (r"C:\tools\python.exe", "-c", "if a==b:\n\tpass")
    path.write_text(JOB + r"""command: [printf, "Q:\n%s", ".\\a.ps1\nexit"]""")
    assert first_command(path) == ("printf", "Q:\n%s", ".\\a.ps1\nexit")


def test_an_ignore_file_may_have_a_comment_in_any_encoding(tmp_path):
    """Git takes it too."""
    (tmp_path / ".gitignore").write_bytes("# Entwürfe\r\n!a\r\n".encode("cp1252"))
    assert next(_read_ignore_files(tmp_path, [".gitignore"])).negations == ["a"]


@pytest.mark.parametrize("value", [r'"C:\tools\new"', r'".\temp"', r'"tools\bin"', r"'\\server\share'"])
def test_a_windows_path_that_quotes_would_change_is_refused(tmp_path, value):
    """The error of an environment file names the line."""
    assert re.search("line 2: .*without quotes", refusal(read_env_file, tmp_path / "a.env", f"A=1\nDIR={value}\n"))


@pytest.mark.parametrize("value", [r"C:\tools\new", r"'C:\tools\new'", r'"C:\\tools\\new"'])
def test_a_windows_path_can_be_written_in_an_environment_file(tmp_path, value):
    """The escaped line breaks of a key still work beside it."""
    (tmp_path / "a.env").write_text(f'DIR={value}\nKEY="a\\nb"\n')
    assert read_env_file(tmp_path / "a.env") == {"DIR": r"C:\tools\new", "KEY": "a\nb"}


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    return tmp_path / "home"


def test_a_tilde_is_the_home_directory(tmp_path, home):
    """Confinement finds the same directories as the daemon, in any encoding."""
    path = tmp_path / "cluster.toml"
    options = ("cluster.data_directory", "security.directory", "llm.api_key_file", "browser.executable")
    path.write_text(MASTER + "".join(f'{option} = "~/fleet"\n' for option in options), encoding="utf-16")
    config = load(path)
    paths = (config.data_directory, config.security.directory, config.llm.api_key_file, config.browser.executable)
    assert set(map(Path, paths)) == {home / "fleet"}
    (home / "fleet").mkdir(parents=True)
    assert home / "fleet" in DaemonFiles(path).private_paths()


def test_data_in_a_directory_named_tilde_stays_in_use(tmp_path, home):
    """An upgraded daemon does not start empty."""
    (tmp_path / "~" / "fleet").mkdir(parents=True)
    (tmp_path / "cluster.toml").write_text(MASTER + 'cluster.data_directory = "~/fleet"')
    assert Path(load(tmp_path / "cluster.toml").data_directory) == tmp_path.resolve() / "~" / "fleet"


def test_a_missing_file_is_named(tmp_path):
    """The error has the system's reason."""
    with pytest.raises(ConfigError, match=r"none\.yaml: cannot be read: No such file"):
        load_jobs(tmp_path / "none.yaml")
