"""What an app's schema may make a worker do."""

import json
from pathlib import Path

from worker_agent.tasks.rpc.arguments.schema import find_problem


def test_a_schema_cannot_read_the_workers_files(tmp_path: Path) -> None:
    """A schema with an external reference is skipped, which leaves validation to the handler's process."""
    file = tmp_path / "schema.json"
    file.write_text('{"required": ["secret"]}')
    assert "secret" in find_problem(file.read_text(), "{}", may_backtrack=False)
    referring = json.dumps({"$ref": file.as_uri()})
    assert find_problem(referring, "{}", may_backtrack=False) == ""
