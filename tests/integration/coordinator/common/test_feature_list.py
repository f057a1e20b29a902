"""What a new process loads with the list of features."""

import subprocess
import sys


def test_the_list_imports_no_feature() -> None:
    """`clusterctl --help` can read the list without loading anything else."""
    code = "import sys, coordinator.common.feature_list; print(*sorted(m for m in sys.modules if 'coordinator.' in m))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == [
        "coordinator.common",
        "coordinator.common.feature_list",
    ]
