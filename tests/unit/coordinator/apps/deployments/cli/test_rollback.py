"""A rollback never silently keeps a change of variables."""

import re

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.apps.deployments.cli.releases import choose_target
from coordinator.apps.deployments.history import record_changes, variables_changed_after, with_release
from coordinator.common.model.errors import DefiniteError


def history_after(*steps: tuple[str, str]) -> list[Release]:
    """Each step is the hash of the files, and the value of KEY or "" for none."""
    history: list[Release] = []
    current = Deployment()
    for number, (files, key) in enumerate(steps, 1):
        variables = [AppVariable(name="KEY", value=key)] if key else []
        new = Deployment(release=Release(number=number, archive_hash=files), variables=variables)
        record_changes(current, new, oldest_number=history[0].number if history else number)
        history = with_release(history, new.release)
        current = new
    return history


@pytest.mark.parametrize("reloads", [0, 30])
@pytest.mark.parametrize("key", ["mistyped", ""])
def test_after_a_change_of_variables_alone_it_needs_a_number(key: str, reloads: int) -> None:
    """That holds for a removal too, and after reloads have pushed the change out of the history."""
    history = history_after(("a", "good"), ("b", "good"), *[("b", key)] * (1 + reloads))
    with pytest.raises(DefiniteError, match=r"release 3 .*env set KEY.*releases rollback 1`"):
        choose_target(Deployment(release=history[-1]), history, None)
    assert choose_target(Deployment(release=history[-1]), history, 1).archive_hash == "a"


@pytest.mark.parametrize(("key", "staying"), [("second", []), ("third", ["KEY"])])
def test_after_a_change_of_code_only_later_changes_are_named(key: str, staying: list[str]) -> None:
    """Setting the same value again is no change."""
    history = history_after(("a", "first"), ("a", "second"), ("b", key), ("b", key))
    target = choose_target(Deployment(release=history[-1]), history, None)
    assert [each.name for each in variables_changed_after(history[-1], target.number)] == staying


@pytest.mark.parametrize(("key", "verbs"), [("mistyped", ["set", "unset"]), ("", ["set"])])
def test_each_advised_command_can_be_run(key: str, verbs: list[str]) -> None:
    """It names the app, and unsets only what is set."""
    history = history_after(("a", "good"), ("b", "good"), ("b", key))
    current = Deployment(release=history[-1], variables=[AppVariable(name="KEY")] if key else [])
    with pytest.raises(DefiniteError) as refusal:
        choose_target(current, history, None, app_flag=" --app shop:app")
    advised = re.findall("`clusterctl (.*?) --app shop:app`", str(refusal.value))
    assert advised == [*(f"env {verb} KEY" for verb in verbs), "releases rollback 1"]
