"""A process that replays a task has not run its steps, so it has not imported what they used."""

import subprocess
import sys

from tools.dev.environment import ROOT

FIND_MISSING = """
import sys
from coordinator.common.model.extras import EXTRA_MODULES
sys.modules.update(dict.fromkeys(EXTRA_MODULES["server"]))
from worker_agent.runtime.values.stored_classes import look_up
print(*(name for name in sys.argv[1:] if look_up(name) is None))
"""
IMPORTED_BY_THE_APP = ("worker_agent.channels.", "worker_agent.webhooks.")


def test_a_new_process_finds_the_classes_that_load_on_first_use() -> None:
    """The results of `ctx` and of the client are found before either is used, and without any extra."""
    stored = {name for path in ROOT.glob("tests/data/frozen/*/classes.txt") for name in path.read_text().split()}
    names = sorted(name for name in stored if not name.startswith(IMPORTED_BY_THE_APP))

    missing = subprocess.check_output([sys.executable, "-c", FIND_MISSING, *names], cwd=ROOT, text=True).split()

    assert "coordinator.features.blobs.client:BlobUsage" in names
    assert missing == []
