"""The build id."""

from pathlib import Path

from coordinator.common.runtime.build import build_id


def test_the_id_depends_only_on_the_source(tmp_path: Path) -> None:
    """An edit changes it. The location, line ends and files that a wheel lacks do not."""
    for name, source in {"wheel": b"a = 1\n", "checkout": b"a = 1\r\n", "edited": b"a = 2\n"}.items():
        package = tmp_path / name / "worker_agent"
        package.mkdir(parents=True)
        (package / "main.py").write_bytes(source)
        (package / "README.md").write_text(name)
    assert build_id(tmp_path / "wheel") == build_id(tmp_path / "checkout") != build_id(tmp_path / "edited")
