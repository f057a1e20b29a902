"""cluster.toml: parsing, validation and error messages."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path

import pytest

from coordinator.common.config.addresses import check_address, is_loopback
from coordinator.common.config.loader import (
    load,
    master_settings,
    parse,
    render,
    shared_digest,
    validate,
    worker_settings,
)
from coordinator.common.config.schema import list_options
from coordinator.common.config.settings import (
    ClusterConfig,
    ConsulSettings,
    DiscoverySettings,
    LoggingSettings,
    MasterSettings,
    WorkerSettings,
)
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import Range
from coordinator.features.cron.job_specs import check_job_spec
from coordinator.local.local_cluster import make_config
from tools.dev.environment import ROOT
from tools.dev.option_reference import MAIN_OPTIONS, OPTION_REFERENCE, render_reference

EXAMPLE = ROOT / "cluster.toml"

MASTER = """\
[masters.m1]
grpc_address = "127.0.0.1:7101"
peer_address = "127.0.0.1:7151"
http_address = "127.0.0.1:7201"
"""


def problems_of(text: str) -> list[str]:
    """Return the problems in a configuration text, or an empty list if it is valid."""
    try:
        parse(text, "cluster.toml")
    except ConfigError as error:
        return error.problems
    return []


def valid_config() -> ClusterConfig:
    """Return a minimal valid configuration."""
    return parse(MASTER, "cluster.toml")


def test_reference_names_every_option_with_its_default() -> None:
    """The option reference is up to date, has a row for every option in its table's section, and its links work."""
    reference = ROOT / OPTION_REFERENCE
    text = reference.read_text(encoding="utf-8")
    assert text == render_reference()
    without_placeholders = re.sub(r"\.[A-Z]+\b", "", text)
    sections = dict(re.findall(r"(?ms)^## `\[+([\w.]+)\]+`$(.*?)(?=^## |\Z)", without_placeholders))
    pending = [("", option) for option in list_options(ClusterConfig)]
    for table, option in pending:
        if option.table_class:
            child = f"{table}.{option.inherits or option.key}".lstrip(".")
            pending.extend((child, nested) for nested in list_options(option.table_class))
        else:
            assert f"\n| `{option.key}` |" in sections[table or "cluster"], (table, option.key)
    for name in MAIN_OPTIONS:
        path = re.sub(r"\.[A-Z]+\b", "", name)
        if path in sections:
            assert "**Tuning**" not in sections[path], name
        else:
            table, _, key = path.rpartition(".")
            assert f"\n| `{key}` |" in sections[table].partition("**Tuning**")[0], name
    assert "| `heartbeat_s` |" in sections["session"].partition("**Tuning**")[2]
    assert "| `heartbeat_s` | number, 0.01 to 60 | `0.5` |" in sections["session"]
    for target in re.findall(r"\]\(([^#)]+)", text):
        assert (reference.parent / target).exists(), target


def test_example_sets_only_masters_and_jobs() -> None:
    """Every other option in the example cluster.toml has its default."""
    config = parse(EXAMPLE.read_text(), "cluster.toml")
    cron = dataclasses.replace(config.cron, jobs=())
    assert dataclasses.replace(config, masters=(), cron=cron) == ClusterConfig()


def test_http_listens_on_loopback_by_default() -> None:
    """Health and metrics are unauthenticated plaintext, so they listen only on loopback by default."""
    example = parse(EXAMPLE.read_text(), "cluster.toml")
    made = make_config(5, 3)
    for config in (example, made):
        workers = (config.worker, *config.workers)
        addresses = [one.http_address for one in config.masters] + [one.http_address for one in workers]
        assert all(map(is_loopback, addresses))
    assert is_loopback(WorkerSettings("w").http_address)


def test_example_has_the_documented_masters_and_loops() -> None:
    """The example file has three masters on the documented ports and the fifteen loops."""
    config = load(EXAMPLE)
    assert [master.grpc_address for master in config.masters] == [f"127.0.0.1:{port}" for port in (7101, 7102, 7103)]
    assert [master.peer_address for master in config.masters] == [f"127.0.0.1:{port}" for port in (7151, 7152, 7153)]
    assert [master.http_address for master in config.masters] == [f"127.0.0.1:{port}" for port in (7201, 7202, 7203)]
    assert [job.id for job in config.cron.jobs] == [f"loop_{number:02}" for number in range(1, 16)]
    assert [job.priority_class for job in config.cron.jobs] == [3] * 2 + [4] * 4 + [5] * 9
    assert len({job.task for job in config.cron.jobs if job.fan_out}) == 15
    assert config.cron.jobs[13].schedule == "0 0 * * 0"


def test_every_number_has_a_range() -> None:
    """Every numeric option is bounded."""
    pending = list(list_options(ClusterConfig))
    for option in pending:
        if option.table_class:
            pending.extend(list_options(option.table_class))
        elif option.type in (int, float):
            assert option.find(Range) or option.choices, option.name


CONFLICTS = [
    pytest.param(
        "[raft]\nelection_timeout_s_max = 0.3",
        "cluster.toml:6: raft.election_timeout_s_max = 0.3 must be greater than 0.3 because "
        "raft.election_timeout_s_min = 0.3 (the default)",
        id="election-timeouts",
    ),
    pytest.param(
        "[session]\nheartbeat_s = 0.5\nsession_lease_s = 1.4\nsuspect_s = 1.2\n[state]\nreplica_lease_s = 1",
        "cluster.toml:7: session.session_lease_s = 1.4 must be at least 1.5 because session.heartbeat_s = 0.5 (line 6)",
        id="lease",
    ),
    pytest.param(
        "[session]\nsuspect_s = 0.9",
        "cluster.toml:6: session.suspect_s = 0.9 must be at least 1 because session.heartbeat_s = 0.5 (the default)",
        id="suspect-heartbeats",
    ),
    pytest.param(
        "[session]\nsuspect_s = 10",
        "cluster.toml:6: session.suspect_s = 10.0 must be less than 10 because "
        "session.session_lease_s = 10.0 (the default)",
        id="suspect-lease",
    ),
    pytest.param(
        "[placement]\nworker_moves_max = 20",
        "placement.worker_moves_max = 20 must be at most 16 because placement.moves_max = 16 (the default)",
        id="moves",
    ),
    pytest.param(
        "[state]\nreplica_lease_s = 10",
        "cluster.toml:6: state.replica_lease_s = 10.0 must be less than 10 because "
        "session.session_lease_s = 10.0 (the default)",
        id="replica-lease",
    ),
    pytest.param(
        "[state]\nmin_in_sync = 4",
        "cluster.toml:6: state.min_in_sync = 4 must be at most 3 because placement.replicas = 0 (the default)",
        id="min-in-sync",
    ),
    pytest.param(
        "[tasks]\nbackoff_s_max = 0.5",
        "tasks.backoff_s = 1.0 (the default) must be at most 0.5 because tasks.backoff_s_max = 0.5 (line 6)",
        id="backoff",
    ),
    pytest.param(
        '[discovery.consul]\nworker_service = "coordinator"', "must differ from discovery.consul", id="service-names"
    ),
    pytest.param(
        '[workers.w1]\ngrpc_address = "localhost:7151"',
        'cluster.toml:6: workers.w1.grpc_address = "localhost:7151" is taken by '
        'masters.m1.peer_address = "127.0.0.1:7151" (line 3); use another port',
        id="one-port",
    ),
    pytest.param(
        '[worker]\nhttp_address = "127.0.0.1:9000"\n[workers.w1]\n[workers.w2]',
        'workers.w2.http_address = "127.0.0.1:9000" (the default) is taken by workers.w1.http_address',
        id="inherited-port",
    ),
    pytest.param("[workers.M1]\nweight = 2", "workers.M1 has the same id as masters.m1 (line 1)", id="one-id"),
]


@pytest.mark.parametrize(("text", "expected"), CONFLICTS)
def test_conflicts_name_both_values(text: str, expected: str) -> None:
    """Conflicting options are refused with the line, both values, and the accepted range."""
    problems = problems_of(MASTER + text)
    assert len(problems) == 1, problems
    assert expected in problems[0]


SINGLE_FAULTS = [
    pytest.param(
        "[raft]\nelection_timeout_min = 1", "raft.election_timeout_min is not a known key; did you mean", id="key"
    ),
    pytest.param("[rafft]", "cluster.toml:5: rafft is not a known section; did you mean raft?", id="section"),
    pytest.param("[raft]\nsnapshot_entries = 1.5", "snapshot_entries = 1.5 must be an integer", id="whole"),
    pytest.param("[raft]\nsnapshot_entries = true", "snapshot_entries = true must be an integer", id="bool"),
    pytest.param("[raft]\nsnapshot_entries = 0", "snapshot_entries = 0 is too small; use 100 to 100000000", id="range"),
    pytest.param("[raft]\nelection_timeout_s_max = nan", "must be a finite number", id="nan"),
    pytest.param("[raft]\nelection_timeout_s_max = 1979-05-27", "must be a finite number", id="date"),
    pytest.param("raft = 3", "raft must be a table", id="section-type"),
    pytest.param("[cluster]\nname = 3", "cluster.name = 3 must be a quoted string", id="text"),
    pytest.param('[cluster]\nname = "a b"', 'cluster.name = "a b" is not a valid name; use 1 to 63 letters', id="name"),
    pytest.param('[cluster]\ndata_directory = ""', 'cluster.data_directory = "" is not a directory', id="folder"),
    pytest.param('[discovery]\nbackend = "zk"', '"zk" is not known; use "embedded" or "consul"', id="choice"),
    pytest.param('[logging]\nlevel = "loud"', 'logging.level = "loud" is not known', id="level"),
    pytest.param('[worker]\nzone = "a b"', 'worker.zone = "a b" is not a valid name', id="zone"),
    pytest.param('[worker]\napp = "a.b"', 'worker.app = "a.b" is not an import path; use', id="application"),
    pytest.param("[worker]\nlabels = { a = 1 }", "must be a table of strings", id="labels"),
    pytest.param('[worker]\nid = "w1"', "worker.id is not a known key", id="worker-id"),
    pytest.param("[workers.w1]\nweight = -1", "cluster.toml:6: workers.w1.weight = -1 is too small", id="weight"),
    pytest.param('[workers."a b"]', 'workers."a b" has an invalid id', id="id-of-worker"),
    pytest.param('[discovery.consul]\naddress = "0.0.0.0:1"', "is a wildcard address", id="unspecified"),
    pytest.param("[cron]\njobs = 3", "start each entry with [[cron.jobs]]", id="jobs"),
    pytest.param(
        "[[cron.jobs]]\nid = 'a'\npython = 'a:b'", "cluster.toml:5: cron.jobs[0].schedule is required", id="missing"
    ),
]


@pytest.mark.parametrize(("text", "expected"), SINGLE_FAULTS)
def test_invalid_option_gives_a_one_line_error(text: str, expected: str) -> None:
    """One invalid option gives one line with the key, the value and the accepted values."""
    # Keys of the root have to come before the first table.
    problems = problems_of(text + "\n" + MASTER if text.startswith("raft =") else MASTER + text)
    assert len(problems) == 1, problems
    assert expected in problems[0]
    assert problems[0].startswith("cluster.toml:")


JOB_FAULTS = [
    ({"schedule": "* * * *"}, "is not a cron expression: it has 4 fields; use five fields"),
    ({"schedule": "61 * * * *"}, 'schedule = "61 * * * *" is not a cron expression: bad minute "61"; use 0 to 59'),
    ({"schedule": "0 0 30 2 *"}, "is not a cron expression: bad day-of-month"),
    ({"schedule": "@every 5"}, 'schedule = "@every 5" has no interval of whole hours, minutes and seconds'),
    ({"time_zone": "Mars/Olympus"}, 'time_zone = "Mars/Olympus" is not an IANA time zone'),
    ({"time_zone": "../etc/passwd"}, "is not an IANA time zone"),
    ({"time_zone": ""}, "is not an IANA time zone"),
    ({"python": "", "command": ()}, "set command, python or task"),
    ({"task": "chat"}, "conflicts with python"),
    ({"python": "", "task": "chat", "user": "ann"}, "use task_user"),
    ({"python": "", "task": "chat", "task_arguments": "[1]"}, "is not a JSON object"),
    ({"python": "", "task": "chat", "task_arguments": "{a}"}, "is not valid JSON"),
    ({"task_user": "ann"}, "has no effect without task"),
    ({"fan_out": True}, "has no effect without task"),
    ({"python": "", "task": "chat", "fan_out": True, "task_user": "ann"}, "conflicts with task_user"),
    ({"command": ("true",)}, "conflicts with command"),
    ({"python": "", "command": ("", "x")}, "must start with a program name"),
    ({"python": "package.module.function"}, 'use "package.module:name"'),
    ({"python": "9a:b"}, 'use "package.module:name"'),
    ({"environment": (("A=B", "c"),)}, "use a name without = and NUL"),
    ({"priority_class": 7}, "priority = 7 is not known; use"),
    ({"timeout_s": 0.0}, "timeout_s = 0.0 is too small"),
    ({"attempts_max": 0}, "attempts_max = 0 is too small; use 1 to 100"),
    ({"id": "a/b"}, 'id = "a/b" is not a valid name'),
    ({"id": "a b"}, 'id = "a b" is not a valid name'),
    ({"python": "", "command": ("a\0b",)}, "must start with a program name"),
    ({"catch_up_limit": 0}, "catch_up_limit = 0 is too small; use 1 to 1000"),
    ({"start_deadline_s": 0.0}, "start_deadline_s = 0.0 is too small"),
    ({"timeout_s": float("nan")}, "timeout_s = nan"),
    ({"schedule": "0 " + ",".join(["0"] * 200) + " * * *"}, "at most 256 are allowed"),
]


@pytest.mark.parametrize(("changes", "expected"), JOB_FAULTS)
def test_api_jobs_get_the_same_validation(changes: dict[str, object], expected: str) -> None:
    """`check_job_spec` applies the file's rules to a job from the API."""
    spec = CronJobSpec(id="job", schedule="*/5 * * * *", python="package.module:function")
    assert check_job_spec(spec) == []
    problems = check_job_spec(dataclasses.replace(spec, **changes))  # type: ignore[arg-type]
    assert len(problems) == 1, problems
    assert expected in problems[0]


def test_job_in_the_file_accepts_every_option() -> None:
    """A job's strings become the model's enums and classes, and a six-field schedule is accepted."""
    text = """
[[cron.jobs]]
id = "job"
schedule = "*/10 * * * * *"
time_zone = "Europe/Berlin"
priority = "p2"
command = ["echo", "hello"]
environment = { B = "2", A = "1" }
overlap = "allow"
catch_up = "all"
retry = "never"
timeout_s = 3
"""
    job = parse(MASTER + text, "cluster.toml").cron.jobs[0]
    assert job == CronJobSpec(
        id="job",
        schedule="*/10 * * * * *",
        time_zone="Europe/Berlin",
        priority_class=2,
        command=("echo", "hello"),
        environment=(("A", "1"), ("B", "2")),
        overlap=OverlapPolicy.ALLOW,
        catch_up=CatchUpPolicy.ALL,
        retry=RetryPolicy.NEVER,
        timeout_s=3.0,
    )


def test_all_faults_are_reported_in_order() -> None:
    """A file with several faults gives all of them at once, in the order of their lines."""
    text = """\
[masters.m1]
grpc_address = "127.0.0.1:7101"
peer_address = "127.0.0.1:7101"
http_address = "nowhere"
[masters.m2]
grpc_address = "[::1]:7102"
peer_address = "::1:7152"
[raft]
election_timeout_s_max = "fast"
snapshots = 3
[[cron.jobs]]
id = "a"
schedule = "* * * * *"
python = "a:b"
[[cron.jobs]]
id = "a"
schedule = "* * *"
python = "a:b"
"""
    problems = problems_of(text)
    assert [problem.split(":")[1] for problem in problems] == ["1", "3", "4", "5", "7", "9", "10", "16", "17"]
    assert "masters has 2 entries; define 1, 3 or 5" in problems[0]
    assert 'cron.jobs[1].id = "a" duplicates cron.jobs[0].id = "a" (line 12); use another' in problems[7]


@pytest.mark.parametrize(
    ("text", "line"),
    [("a = 1\nb = \n", 2), ("[raft\n", 1), ('[raft]\na = """x\n\n', 3), ("x = 1\nx = 2\n", 2), ("k = 09", 1)],
)
def test_syntax_errors_name_the_line(text: str, line: int) -> None:
    """A text that is not TOML is refused in one line with its place."""
    problems = problems_of(text)
    assert len(problems) == 1
    assert problems[0].startswith(f"cluster.toml:{line}: is not valid TOML")


def test_unreadable_file_gives_a_one_line_error(tmp_path: Path) -> None:
    """A missing file, a directory and invalid UTF-8 each give a one-line error."""
    bad = tmp_path / "bad.toml"
    bad.write_bytes(b"[cluster]\nname = '\xff'\n")
    for path, expected in (
        (tmp_path / "none.toml", "no such file"),
        (tmp_path, "cannot be read"),
        (bad, ":2: is not UTF-8"),
    ):
        with pytest.raises(ConfigError, match=expected) as raised:
            load(path)
        assert len(raised.value.problems) == 1


def test_load_resolves_the_folder_and_hides_the_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A relative data directory is resolved next to the file; the environment's token wins and is never shown."""
    path = tmp_path / "cluster.toml"
    path.write_text(f'\ufeff{MASTER}[discovery.consul]\ntoken = "from-the-file"\n', encoding="utf-8")
    monkeypatch.delenv("CONSUL_HTTP_TOKEN", raising=False)
    config = load(path)
    assert config.data_directory == str(tmp_path.resolve() / "data")
    assert config.discovery.consul.token == "from-the-file"
    assert "from-the-file" not in repr(config)
    assert "from-the-file" in render(config)
    monkeypatch.setenv("CONSUL_HTTP_TOKEN", "from-the-environment")
    config = load(path)
    assert config.discovery.consul.token == "from-the-environment"
    assert "from-the" not in render(config)
    path.write_text(MASTER + "[discovery.consul]\ntoken = 12345\n")
    monkeypatch.delenv("CONSUL_HTTP_TOKEN")
    with pytest.raises(ConfigError, match=r"token must be a quoted string"):
        load(path)


def test_environment_overrides_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Overrides are converted to the option's type, match ids in any case, and are inherited by workers."""
    path = tmp_path / "cluster.toml"
    path.write_text(MASTER + "[raft]\nsnapshot_entries = 500\n[workers.W1]\nzone = 'a'")
    monkeypatch.setenv("CLUSTER", "unrelated")
    monkeypatch.setenv("CLUSTER__CLUSTER__NAME", "123")
    monkeypatch.setenv("CLUSTER__RAFT__SNAPSHOT_ENTRIES", "700")
    monkeypatch.setenv("CLUSTER__LOGGING__LEVEL", "debug")
    monkeypatch.setenv("CLUSTER__WORKER__LABELS", '{"Disk": "nvme"}')
    monkeypatch.setenv("CLUSTER__WORKERS__W1__WEIGHT", "2.5")
    monkeypatch.setenv("CLUSTER__DISCOVERY__CONSUL__TOKEN", "hunter2")
    config = load(path)
    assert (config.name, config.raft.snapshot_entries, config.logging.level) == ("123", 700, "debug")
    assert config.workers == (WorkerSettings("W1", zone="a", weight=2.5, labels=(("Disk", "nvme"),)),)
    assert config.discovery.consul.token == "hunter2"
    assert "hunter2" not in render(config) + repr(config)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("CLUSTER__RAFT__SNAPSHOT_ENTRIES", "many", '"many" must be an integer'),
        ("CLUSTER__RAFT__SNAPSHOT_ENTRIES", "0", "is too small"),
        ("CLUSTER__RAFFT__SNAPSHOT_ENTRIES", "1", "did you mean raft?"),
        ("CLUSTER__DISCOVERY__CONSUL__TOKN", "hunter2", "did you mean token?"),
        ("CLUSTER__DISCOVERY__CONSUL", "hunter2", "must be a table"),
        ("CLUSTER__CRON__JOBS__0__ID", "a", "cannot be overridden"),
        ("CLUSTER__PLACEMENT__USERS_MAX", "10", "must be at most 5 because"),
    ],
)
def test_override_errors_name_the_variable(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str, expected: str
) -> None:
    """A bad override yields one error that names the variable and reveals no secret."""
    monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError) as raised:
        load(EXAMPLE)
    (problem,) = raised.value.problems
    assert name in problem
    assert expected in problem
    assert "hunter2" not in problem


@pytest.mark.parametrize(
    "text",
    [
        "[[discovery.consul]]\ntoken = 'hunter2'",
        "[discovery.backend]\ntoken = 'hunter2'",
        "[[cron.jobs]]\nenvironment = 'KEY=hunter2'",
    ],
)
def test_misplaced_secrets_are_not_shown(text: str) -> None:
    """A secret stays out of the error even when the structure around it is wrong."""
    problems = problems_of(MASTER + text)
    assert problems
    assert "hunter2" not in str(problems)


def test_workers_inherit_omitted_options() -> None:
    """A worker's own table comes before [worker]; labels of both are joined; an unlisted worker gets the defaults."""
    text = '[worker]\nweight = 2\nzone = "a"\nlabels = { x = "1", y = "1" }\n'
    text += '[workers.w1]\nzone = "b"\nlabels = { y = "2" }\n'
    config = parse(MASTER + text, "cluster.toml")
    assert worker_settings(config, "w1") == WorkerSettings(
        id="w1", weight=2.0, zone="b", labels=(("x", "1"), ("y", "2"))
    )
    assert worker_settings(config, "w2") == WorkerSettings(
        id="w2", weight=2.0, zone="a", labels=(("x", "1"), ("y", "1"))
    )
    for bad in ("a b", "m1", "W1"):
        with pytest.raises(ConfigError):
            worker_settings(config, bad)


def test_unknown_master_error_lists_the_configured_ids() -> None:
    """Asking for a master that is not in the table says which ones are."""
    config = valid_config()
    assert master_settings(config, "m1") is config.masters[0]
    with pytest.raises(ConfigError, match="'m9' is not a master of this configuration; use one of m1"):
        master_settings(config, "m9")


def test_validate_applies_the_file_rules_to_built_configs() -> None:
    """A configuration built in code is refused like one from a file, without lines."""
    config = valid_config()
    validate(config)
    raft = dataclasses.replace(config.raft, election_timeout_s_max=0.2)
    masters = (*config.masters, MasterSettings("m2", "a:1", "a:2", "a:0"))
    with pytest.raises(ConfigError) as raised:
        validate(dataclasses.replace(config, raft=raft, masters=masters))
    assert raised.value.problems == [
        'masters.m2.http_address = "a:0" has an invalid port; use a port from 1 to 65535',
        "raft.election_timeout_s_max = 0.2 must be greater than 0.3 because raft.election_timeout_s_min = 0.3",
        "masters has 2 entries; define 1, 3 or 5 [masters.ID] tables",
    ]


@pytest.mark.parametrize("complete", [False, True])
def test_rendered_text_reads_back(complete: bool) -> None:
    """What `render` writes is read as the same settings, in short and in full."""
    config = load(EXAMPLE)
    odd = dataclasses.replace(
        config,
        data_directory='C:\\data "1"',
        discovery=DiscoverySettings(backend="consul", consul=ConsulSettings(address="[::1]:8500", token="t")),
        workers=(
            WorkerSettings(id="w.1", weight=1e-1, labels=(("a b", "\n\t\x7f"),)),
            WorkerSettings(id="w2", zone="z"),
        ),
    )
    for each in (config, odd):
        assert parse(render(each, complete=complete), "cluster.toml") == each


def test_digest_covers_only_shared_settings() -> None:
    """The digest ignores order, directories, logging, workers and masters, but not jobs or timeouts."""
    config = load(EXAMPLE)
    digest = shared_digest(config)
    cron, moved = config.cron, dataclasses.replace(config.masters[0], peer_address="10.0.0.7:7151")
    for same in (
        {"cron": dataclasses.replace(cron, jobs=cron.jobs[::-1])},
        {"data_directory": "elsewhere", "security": dataclasses.replace(config.security, directory="elsewhere")},
        {"logging": LoggingSettings(level="debug"), "workers": (WorkerSettings(id="w1"),)},
        {"discovery": DiscoverySettings(consul=ConsulSettings(address="10.0.0.1:8500", token="t"))},
        {"masters": (moved, *config.masters[1:])},
        {"masters": config.masters[:1], "masters_changed": True},
    ):
        assert shared_digest(dataclasses.replace(config, **same)) == digest
    for other in (
        {"cron": dataclasses.replace(cron, jobs=cron.jobs[1:])},
        {"cron": dataclasses.replace(cron, jobs=(dataclasses.replace(cron.jobs[0], timeout_s=7.0), *cron.jobs[1:]))},
        {"raft": dataclasses.replace(config.raft, election_timeout_s_max=0.7)},
    ):
        assert shared_digest(dataclasses.replace(config, **other)) != digest


@pytest.mark.parametrize(
    ("address", "good"),
    [
        ("127.0.0.1:1", True),
        ("host-1.example.org:65535", True),
        ("[::1]:80", True),
        ("localhost:080", True),
        ("::1:80", False),
        ("host", False),
        (":80", False),
        ("host:", False),
        ("host:0", False),
        ("host:65536", False),
        ("host:-1", False),
        ("host:8o", False),
        ("256.1.1.1:80", False),
        ("0.0.0.0:80", False),
        ("[::]:80", False),
        ("ho st:80", False),
        ("http://host:80", False),
        ("[host]:80", False),
    ],
)
def test_addresses(address: str, good: bool) -> None:
    """An address is a host that others can reach and a port."""
    assert (check_address(address) is None) is good
