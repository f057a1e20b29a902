"""Input that the client and the CLI reject without contacting the cluster."""

import shlex
from typing import Any

import pytest

from coordinator.cli.main import run
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import InvalidArguments, InvalidRequest


@pytest.mark.parametrize("arguments", ["hi", [1], {"a": object()}, {"a": float("nan")}, {"a": "\ud800"}])
async def test_arguments_must_be_a_json_object(arguments: Any) -> None:
    """Each gets a typed error that names the task."""
    async with AsyncClusterClient(["m1:1"]) as cluster:
        with pytest.raises(InvalidArguments, match="chat"):
            await cluster.tasks.submit("chat", arguments)


@pytest.mark.parametrize("options", [{"message": "hi"}, {"priority": 2}, {"user": 7}, {"attempts_max": -1}])
async def test_options_are_checked(options: Any) -> None:
    """Errors from protobuf do not reach the caller untyped."""
    async with AsyncClusterClient(["m1:1"]) as cluster:
        with pytest.raises(InvalidRequest):
            await cluster.tasks.submit("chat", **options)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("tasks submit chat --args {message:hi}", "not valid JSON"),
        ("tasks submit chat --args [1]", "not a JSON object"),
        ("tasks submit chat --args @absent.json", "absent.json"),
        ("tasks submit chat --delay nan", "not a duration"),
        ("tasks submit chat --delay 5ms", "not a duration"),
        ("tasks submit chat --deadline -1", "not a duration"),
        ("tasks submit chat --wait-timeout 1", "requires --wait"),
        ("tasks submit chat --follow -o json", "prints text"),
        ("queues drop", "either task ids or --all"),
        ("queues redrive some-id --all", "either task ids or --all"),
    ],
)
def test_usage_errors(command: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The command exits with status 2 and says what is wrong."""
    assert run(["--address", "m1:1", *shlex.split(command)]) == 2
    assert message in capsys.readouterr().err
