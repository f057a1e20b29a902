"""The parts of Windows support that run on every platform. See tests/windows for the rest."""

from __future__ import annotations

import os

import pytest

from coordinator.cli.main import run
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, Forbidden
from coordinator.fleet.scaling.provisioning.provisioners.interface import (
    PoolScope,
    ProvisionerError,
    make_provisioner,
)
from coordinator.windows import counters
from coordinator.windows.broker.policy import BrokerPolicy, Request, parse_policy
from tools.dev.environment import ROOT

GUIDE = (ROOT / "tools/docs/deploy/windows.md").read_bytes()
POLICY = parse_policy(GUIDE.split(b'```toml title="policy.toml"')[1].split(b"```")[0].decode(), "the guide")


@pytest.mark.parametrize(
    "call",
    [
        Request(operation="read_file", target=r"c:\REPORTS\2026\a b.txt"),
        Request(operation="write_file", target=r"C:\Reports\Outbox\console.txt"),
        Request(operation="read_registry", target=r"HKLM\Software\Example"),
        Request(operation="write_registry", target=r"HKLM\SOFTWARE\Example\Agent\Sub"),
        Request(operation="stop_process", target=r"C:\Program Files\Example\viewer.exe"),
        Request(operation="run", target="start-service", arguments=("Spooler",)),
        Request(operation="control_device", target="disk-geometry"),
    ],
)
def test_requests_are_denied_by_default(call: Request) -> None:
    """The guide's policy allows each request, and an empty policy allows none."""
    POLICY.authorize(call)
    with pytest.raises(Forbidden):
        BrokerPolicy().authorize(call)


@pytest.mark.parametrize(
    "call",
    [
        *(
            Request(operation="read_file", target=r"C:\Reports" + suffix)
            for suffix in (r"2\a", r"\..\a", r"\.. \a", r"\a/../../b", r"\a:stream", r"\nul.txt", r"\COM1", "\\a\0")
        ),
        Request(operation="read_file", target=r"\\?\C:\Reports\a"),
        Request(operation="read_file", target="C:\\Report\u017f\\a"),
        Request(operation="write_file", target=r"C:\Reports\a"),
        Request(operation="write_registry", target=r"HKLM\SOFTWARE\Example"),
        Request(operation="read_registry", target=r"HKLM\SOFTWARE\Example\..\Other"),
        *(
            Request(operation="run", target="start-service", arguments=arguments)
            for arguments in ((), ("Spooler2",), ("Spooler\n",), ("Spooler", "extra"))
        ),
        Request(operation="control_device", target="disk-geometry", data=b"x"),
    ],
)
def test_requests_cannot_escape_the_policy(call: Request) -> None:
    """Requests that only resemble allowed ones are denied."""
    with pytest.raises(Forbidden):
        POLICY.authorize(call)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("read_files = []", "read_files"),
        ("read_file = ['']", "absolute path"),
        (r"commands.a.program = 'C:\a.bat'", "exe file"),
        ("[", "not valid TOML"),
    ],
)
def test_invalid_policies(text: str, problem: str) -> None:
    """The error names the file and the mistake."""
    with pytest.raises(ConfigError, match=f"policy.toml:.*{problem}"):
        parse_policy(text, "policy.toml")


def test_counters_accumulate_fractional_rates() -> None:
    """The model time advances only with whole calls, so the average is right between any two samples."""
    metrics = {"healthy_instances": 2, "request_rate": 1.5, "gpt_requests_per_min": 30, "gpt_response_time": 800}
    accumulator = counters.Accumulator()
    assert [accumulator.add({"gpt": metrics}, 1)["gpt"] for _ in range(2)] == [
        {"instances": 2, "requests": 1, "model_calls": 0, "model_time_s": 0},
        {"instances": 2, "requests": 3, "model_calls": 1, "model_time_s": 0.8},
    ]


@pytest.mark.parametrize(
    "arguments", ["master", "master --id m1 --stateless", "system-broker", "counters --env A=hunter2"]
)
def test_invalid_install_options(arguments: str, capsys: pytest.CaptureFixture[str]) -> None:
    """They are usage errors that repeat no secret."""
    assert run(["windows", "install", *arguments.split()]) == 2
    assert "hunter2" not in capsys.readouterr().err


@pytest.mark.skipif(os.name == "nt", reason="tests the other platforms")
def test_other_platforms_get_a_clear_error(capsys: pytest.CaptureFixture[str]) -> None:
    """Neither the commands nor the provisioner fail on an import."""
    assert run(["windows", "list"]) == 1
    assert "needs Windows" in capsys.readouterr().err
    config = ClusterConfig(provisioner=ProvisionerSettings(kind="windows-service"))
    with pytest.raises(ProvisionerError, match="run on Windows"):
        make_provisioner(PoolScope(config, "cluster", "gpt")).list()
