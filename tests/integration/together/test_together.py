"""Use all features at once. Run with `-s` to see the progress."""

from pathlib import Path

import pytest

from tests.integration.together.campaign import run
from tests.support.faults.hosts import run_on_hosts
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S
from tools.dev.debian_package import HAPROXY

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(40 * WAIT_S)]


def test_people_notice_no_change_of_load_release_or_machine(
    tmp_path: Path, consul_binary: Path, chromium_binary: Path
) -> None:
    """Every message is answered once, by the right release, over TLS, with the right bill and no false alert."""
    run_on_hosts(run, tmp_path, consul_binary, require_program(HAPROXY), chromium_binary)
