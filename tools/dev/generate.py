"""Generate the API code and the client's records from proto/, and the pages and tables that describe the code."""

from __future__ import annotations

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.benchmarks.page.render import render_benchmarks, render_front_page
from tools.benchmarks.records import FRONT_PAGE, RecordError, load
from tools.dev.blocks import MissingBlock
from tools.dev.environment import ROOT
from tools.dev.option_reference import OPTION_REFERENCE, render_reference
from tools.dev.records import RECORDS, render_records
from tools.dev.scaling_table import SCALING_PAGE, render_scaling_rules
from tools.dev.service_table import SERVICES_PAGE, render_services

GENERATED = Path("coordinator/api/v1")
"""The output directory matches the path of the proto files, so generated imports need no patching."""
DESCRIPTORS = "descriptors.bin"


def generate(root: Path, output: Path) -> None:
    """Compile every file in `root`/proto into `output`. Raises CalledProcessError."""
    protos = sorted((root / "proto").rglob("*.proto"))
    if not protos:
        raise FileNotFoundError(f"no .proto file below {root / 'proto'}")
    # The mypy-protobuf plugins are installed next to this interpreter.
    folder, suffix = Path(sys.executable).parent, ".exe" if sys.platform == "win32" else ""
    plugins = [f"--plugin=protoc-gen-{name}={folder / f'protoc-gen-{name}{suffix}'}" for name in ("mypy", "mypy_grpc")]
    kinds = [f"--python_out={output}", f"--grpc_python_out={output}"]
    kinds += [f"--mypy_out=quiet:{output}", f"--mypy_grpc_out=quiet:{output}"]
    kinds += [f"--descriptor_set_out={output / DESCRIPTORS}", "--include_source_info", "--include_imports"]
    subprocess.run(
        [sys.executable, "-m", "grpc_tools.protoc", f"-I{root / 'proto'}", *plugins, *kinds, *map(str, protos)],
        check=True,
    )
    for proto in protos:
        if not any(line.startswith("service ") for line in proto.read_text().splitlines()):
            # Without a service, the gRPC modules are empty.
            for ending in ("_pb2_grpc.py", "_pb2_grpc.pyi"):
                relative = proto.relative_to(root / "proto")
                (output / relative.with_name(relative.stem + ending)).unlink(missing_ok=True)


def read_generated(root: Path) -> dict[str, bytes]:
    """Return the contents of the generated files under `root`, by name."""
    return {path.name: path.read_bytes() for path in (root / GENERATED).glob("*_pb2*.py*") if path.is_file()}


def differences(committed: dict[str, bytes], fresh: dict[str, bytes]) -> list[str]:
    """Describe each file that is missing, obsolete or out of date."""
    lines = [f"{name}: missing" for name in sorted(fresh.keys() - committed.keys())]
    lines += [f"{name}: no longer generated" for name in sorted(committed.keys() - fresh.keys())]
    lines += [f"{name}: differs" for name in sorted(fresh.keys() & committed.keys()) if fresh[name] != committed[name]]
    return lines


def _has_text(path: Path, text: str) -> bool:
    return path.exists() and path.read_text(encoding="utf-8") == text


def main(arguments: list[str]) -> int:
    """Run `tools/generate` and return the exit status."""
    parser = argparse.ArgumentParser(prog="tools/generate", description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing; exit 1 and name the files that differ")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="coordinator-generate-") as scratch:
        try:
            recorded = load(ROOT)
            pages = render_benchmarks(recorded)
            pages[FRONT_PAGE] = render_front_page(recorded, (ROOT / FRONT_PAGE).read_text(encoding="utf-8"))
            pages[SCALING_PAGE] = render_scaling_rules(ROOT)
            generate(ROOT, Path(scratch))
            descriptor_set = Path(scratch, DESCRIPTORS).read_bytes()
            pages[SERVICES_PAGE] = render_services(ROOT, descriptor_set)
        except (subprocess.CalledProcessError, FileNotFoundError, MissingBlock, RecordError) as error:
            print(f"tools/generate: {error}", file=sys.stderr)
            return 1
        fresh, committed = read_generated(Path(scratch)), read_generated(ROOT)
        records = render_records(ROOT, descriptor_set)
    found = differences(committed, fresh)
    if not options.check:
        (ROOT / RECORDS).write_text(records, encoding="utf-8", newline="\n")
    elif (ROOT / RECORDS).read_text(encoding="utf-8") != records:
        found.append(f"../{RECORDS.name}: differs")
    pages[Path(OPTION_REFERENCE)] = render_reference()
    stale = [path for path, text in pages.items() if not _has_text(ROOT / path, text)]
    if options.check:
        for path in stale:
            print(f"{path} is out of date; run tools/generate", file=sys.stderr)
        for line in found:
            print(f"{GENERATED.as_posix()}/{line}; run tools/generate", file=sys.stderr)
        print(f"{GENERATED.as_posix()}: {len(fresh)} generated files, {len(found)} differ from proto/")
        return 1 if found or stale else 0
    for path in stale:
        (ROOT / path).write_text(pages[path], encoding="utf-8", newline="\n")
    for name in committed.keys() - fresh.keys():
        (ROOT / GENERATED / name).unlink()
    for name, content in fresh.items():
        if committed.get(name) != content:
            (ROOT / GENERATED / name).write_bytes(content)
    print(f"{GENERATED.as_posix()}: {len(fresh)} files, {len(found)} changed")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
