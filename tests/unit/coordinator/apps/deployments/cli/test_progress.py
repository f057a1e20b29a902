"""The command succeeds only if every instance that is up serves its release."""

from unittest.mock import Mock, patch

import pytest

from coordinator.api.v1.release_pb2 import AppReleases, Deployment, Release
from coordinator.apps.deployments.cli import progress
from coordinator.common.model.errors import DefiniteError, Unreachable


def listing(*states: str, number: int = 1) -> AppReleases:
    listed = AppReleases(releases=[Release(number=number)])
    for index, state in enumerate(states, 1):
        listed.instances.add(id=f"w{index}", state=f"ROLLOUT_STATE_{state}")
    return listed


def watch(*answers: AppReleases | Exception) -> str:
    """Watch release 1 while the masters give these answers, and return the last line."""
    lines: list[str] = []
    session = Mock(say=lines.append)
    session.client().releases_of.side_effect = answers
    with patch.object(progress, "POLL_S", 0):
        progress.watch(session, Deployment(release=Release(number=1)), timeout_s=600)
    return lines[-1]


def test_the_command_waits_for_loading_instances_and_through_an_election() -> None:
    """It does not wait for one that is down."""
    summary = watch(listing("LOADING", "DOWN"), Unreachable("no leader"), listing("SERVING", "DOWN"))
    assert summary == "deployed release 1 to 1 of 2 instance(s)"


@pytest.mark.parametrize("state", ["FAILED", "AHEAD"])
def test_one_instance_with_other_code_fails_the_command(state: str) -> None:
    """The error names it."""
    with pytest.raises(DefiniteError, match="w2 cannot load it"):
        watch(listing("SERVING", state))


def test_a_later_deployment_fails_the_command() -> None:
    """The instances serve, but not this release."""
    with pytest.raises(DefiniteError, match="replaced release 1 with 2"):
        watch(listing("SERVING", number=2))
