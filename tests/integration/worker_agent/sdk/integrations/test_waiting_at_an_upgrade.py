"""A graph or an agent that waits for a person under the previous release ends under this one as it would have."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from coordinator.client import ClusterClient, connect
from tests.support.releases import has_previous_release, install_previous_library, prepare_upgrade
from tests.support.servers.scripted_model import call, script
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.0/8")]

WRITE_AND_PAY = script("files", [call("write", line="a")], [call("pay")], [call("write", line="b")], "done")
MESSAGES = {
    "actions_before_questions": "Hi",
    "question_inside_a_yes": "Hi",
    "cleared_conversation": "Hi",
    "graph_in_a_workspace": "Hi",
    "pydantic_ai_files": WRITE_AND_PAY,
    "openai_agents_files": WRITE_AND_PAY,
    "tool_that_is_no_step": script("parallel", [call("first"), call("second")], [call("pay")], "done"),
}
"""The message for each task of the app."""


class Turn:
    """One task of the app, with a user of its own."""

    def __init__(self, client: ClusterClient, name: str, group: str) -> None:
        self._client = client
        self._user = f"{group}-{name}"
        self._task = client.threads.post(name, MESSAGES[name], user=self._user, thread="a")

    def wait_for_question(self, answered: set[str]) -> str | None:
        """Return the id of a new approval, or None once the task has ended or is paused."""

        def find() -> list[str | None]:
            approvals = self._client.threads.read("a", user=self._user).approvals
            new: list[str | None] = [each.id for each in approvals if each.id not in answered]
            return new or ([None] if self._task.get().state in ("succeeded", "failed", "paused") else [])

        return wait_until(find, f"the task of {self._user} asks or ends", 2 * WAIT_S)[0]

    def finish(self) -> dict[str, Any]:
        """Approve everything, and return what the task has done."""
        answered: set[str] = set()
        while approval_id := self.wait_for_question(answered):
            self._client.threads.answer("a", approval_id, True, user=self._user)
            answered.add(approval_id)
        task = self._task.get()
        assert task.state == "succeeded", (self._user, task.error)
        effects = [json.loads(each) for each in self._client.state.tail(self._user, "effects", 99)]
        return {"questions": len(answered), "result": self._task.result(WAIT_S), "effects": effects}


@pytest.mark.timeout(230)
def test_each_ends_like_its_twin_that_the_previous_release_has_finished(tmp_path: Path) -> None:
    if not has_previous_release():
        pytest.skip("needs the history")
    code = prepare_upgrade(tmp_path / "code")
    install_previous_library(code.old, "openai-agents")  # That release does not work with a later one.
    shutil.copy(ROOT / "tests/support/apps/waiting_agents.py", tmp_path)
    (host,) = loopback_hosts(1)
    old = Served(tmp_path / "one", host, prefix=["env", f"PYTHONPATH={code.old}"])
    new = Served(tmp_path / "one", host, prefix=["env", f"PYTHONPATH={code.new}"])
    try:
        old.start("--app", "waiting_agents:app", "--host", host)
        old.wait_serving(2 * WAIT_S)
        with connect(config=old.config) as client:
            before = {name: Turn(client, name, "before").finish() for name in MESSAGES}
            waiting = {name: Turn(client, name, "across") for name in MESSAGES}
            assert all(turn.wait_for_question(set()) for turn in waiting.values())

            old.kill()  # A stop would grant the task in the open workspace its grace period.
            new.start()
            new.wait_serving(2 * WAIT_S)
            wait_until(lambda: client.status().cluster_version == code.new_cluster_version, "the version rises")
            across = {name: turn.finish() for name, turn in waiting.items()}
    finally:
        old.kill()
        new.kill()
    assert across == before
    assert all(each["questions"] and each["effects"] for each in across.values())
