"""The OpenClaw example, with the real program. The model is scripted, because the prompt is too long for ours."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.servers.scripted_model import TOKENS, scripted_model
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import openclaw
from worker_agent.examples.openclaw import HEARTBEAT_PROMPT

pytestmark = [pytest.mark.models, pytest.mark.timeout(60 * WAIT_S)]  # The first run downloads 650 MB.

TURN_S = 10 * WAIT_S


def with_openclaw(config: ClusterConfig) -> ClusterConfig:
    sandbox = SandboxSettings(read_only_paths=openclaw.directories())
    return replace(config, llm=replace(config.llm, model="scripted"), sandbox=sandbox)


@pytest.mark.usefixtures("bubblewrap")
def test_a_user_is_remembered_after_the_worker_and_its_disk_are_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker dies in the second turn. Another repeats that turn on top of the first, and every call is charged."""
    monkeypatch.setenv("PATH", openclaw.search_path())
    with scripted_model() as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        with app_cluster(tmp_path, "worker_agent.examples.openclaw:app", workers=3, change=with_openclaw) as cluster:
            client = cluster.client()

            assert client.tasks.submit("chat", {"message": "My dog is called Biscuit."}, user="ann").result(TURN_S)
            assert [each.name for each in client.schedules.list(user="ann")] == ["heartbeat"]

            model.hold("model")
            second = client.tasks.submit("chat", {"message": "I live in Tromsø."}, user="ann")
            wait_until(lambda: len(model.requests) == 2, "the second turn calls the model", timeout_s=TURN_S)
            cluster.kill(worker := second.get().attempts[-1].instance_id)
            shutil.rmtree(cluster.directory / "data" / worker)
            second.result(TURN_S)

            heartbeat = client.tasks.submit("heartbeat", user="ann")
            client.tasks.submit("chat", {"message": "Who am I?"}, user="bob").result(TURN_S)
            reply = heartbeat.result(TURN_S)
            prompts = [json.dumps(request["messages"], ensure_ascii=False) for request in model.requests]
            [of_ann] = [prompt for prompt in prompts if HEARTBEAT_PROMPT in prompt]
            [of_bob] = [prompt for prompt in prompts if "Who am I?" in prompt]
            assert (of_ann.count("Biscuit"), of_ann.count("Tromsø")) == (1, 1)
            assert "Biscuit" not in of_bob
            assert reply

            def charged(user: str) -> float:
                return client.quotas.usage(user).accounts[0].usage.get("tokens_per_day", 0)

            wait_until(lambda: charged("bob") == TOKENS and charged("ann") >= 3 * TOKENS, "the calls are charged")
