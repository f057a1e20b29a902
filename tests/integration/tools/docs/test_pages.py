"""What can be checked without a cluster: links, the form of every sample, and the site's build."""

import ast
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections import Counter
from contextlib import suppress
from pathlib import Path

import click
import pytest
import yaml

import coordinator.client
import worker_agent
from coordinator.common.config.loader import parse
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model import error_help
from tests.support.samples import FENCE, PAGES, RUNNABLE, Sample, page_name, read_samples
from tools.dev.environment import ROOT
from tools.docs.site.pages import LINK
from tools.docs.site.references import PROGRAMS, commands
from worker_agent.examples import models

DIRECTORIES = (".github", "coordinator", "proto", "tests", "tools", "worker_agent")
MASTER = '[masters.m9]\ngrpc_address = "127.0.0.1:1"\npeer_address = "127.0.0.1:2"\nhttp_address = "127.0.0.1:3"\n'


def files(pattern: str) -> list[Path]:
    return [*ROOT.glob(pattern), *(path for name in DIRECTORIES for path in (ROOT / name).rglob(pattern))]


def prose(page: Path) -> str:
    return FENCE.sub("", page.read_text(encoding="utf-8"))


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings."""
    titles = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {"#" + re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles}


def test_every_relative_link_has_a_target() -> None:
    broken = []
    for page in files("*.md"):
        for link in LINK.finditer(prose(page)):
            target = page.parent / (link["path"] or page.name)
            if not target.exists() or (link["anchor"] and link["anchor"] not in anchors(target)):
                broken.append(f"{page_name(page)}: {link[0]}")
    assert broken == []


def defined_names(module: Path) -> set[str]:
    """Return a module's functions and classes, and its methods as `Class.method`."""
    definitions = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    names = set()
    for outer in ast.parse(module.read_text(encoding="utf-8")).body:
        if isinstance(outer, definitions):
            names.add(outer.name)
        if isinstance(outer, ast.ClassDef):
            names.update(f"{outer.name}.{inner.name}" for inner in outer.body if isinstance(inner, definitions))
    return names


def test_the_functions_that_the_walkthroughs_follow_are_in_the_linked_files() -> None:
    page = ROOT / "coordinator/core/README.md"
    links = re.findall(r"\[`([\w.]+)`\]\(([^)]+\.py)\)", prose(page))
    functions = [(name, path) for name, path in links if not name.endswith(".py")]
    assert functions
    assert [(name, path) for name, path in functions if name not in defined_names(page.parent / path)] == []


def test_the_guides_that_the_code_names_exist() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in [*files("*.py"), *files("*.proto")])
    named = set(re.findall(r"\b(?:tools|coordinator|worker_agent)/[\w/-]+\.md", code))
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_the_page_of_errors_is_complete() -> None:
    """It has each exception that is exported, and each that a message links to."""
    exported = {
        name
        for module in (worker_agent, coordinator.client)
        for name in module.__all__
        if isinstance(kind := getattr(module, name), type) and issubclass(kind, BaseException)
    }
    entries = set(re.findall(r"(?m)^### (\w+)$", prose(ROOT / error_help.PAGE)))
    assert (exported | error_help.LINKED) - entries == set()
    code = "".join(path.read_text(encoding="utf-8") for path in files("*.py"))
    assert entries - set(re.findall(r"(?m)^class (\w+)\(", code)) == set()


def check_command(command: click.Command, words: list[str]) -> None:
    """Raise UsageError for an unknown subcommand or option. Values are not checked, as many are placeholders."""
    context = command.make_context("", [], resilient_parsing=True)  # This adds -o.
    context.resilient_parsing = False
    with suppress(click.BadOptionUsage):  # Prose names options without their values.
        _, rest, _ = command.make_parser(context).parse_args(words)
        if isinstance(command, click.Group) and rest:
            _, child, rest = command.resolve_command(context, rest)
            assert child
            check_command(child, rest)


def check_script(script: str) -> None:
    """Check the calls of our programs, and the configuration variables."""
    script = re.sub(r"\\\n|(?<!\S)#.*", "", script)
    arguments = r"""(?:'[^'\n]*'|"[^"\n]*"|[^'"\n|;&<>)])*"""
    for name, rest in re.findall(rf"(?<![\w/-])(?<!--job )({'|'.join(PROGRAMS)}) ({arguments})", script):
        check_command(PROGRAMS[name], shlex.split(rest))
    if variables := re.findall(r"\b(CLUSTER__\w+)='?([^'\s]+)", script):
        with pytest.MonkeyPatch.context() as patch:
            for name, value in variables:
                patch.setenv(name, value)
            parse("" if "__MASTERS__" in script else MASTER, "variables", environment=os.environ)


def check_sample(sample: Sample) -> None:
    if sample.runner:
        call = f'("{sample.place.partition(":")[0]}", "{sample.heading}")'
        assert call in (ROOT / sample.runner).read_text(encoding="utf-8"), f"{sample.runner} must run block{call}"
    else:
        assert sample.language in (*RUNNABLE, "toml") or sample.file or sample.reason, "say why this block cannot run"
    for script, _ in sample.commands():
        subprocess.run(["bash", "-n", "-c", script], check=True)
        check_script(script)
    for path in re.findall(r"(?<![\w/])tools/[\w/.-]*\w", sample.code.replace("\\", "/")):
        assert (ROOT / path).exists(), sample.place
    match sample.language:
        case "python":
            ast.parse(sample.code)
        case "powershell":
            check_script(sample.code)
        case "yaml":
            yaml.safe_load(sample.code)
        case "toml" if sample.file:
            tomllib.loads(sample.code)
        case "toml":
            parse(MASTER + sample.code, sample.place)


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_commands_and_options_exist(page: Path) -> None:
    """This covers the samples that cannot run here, and the commands in the text."""
    for sample in read_samples(page):
        check_sample(sample)
    for command in re.findall(r"`((?:clusterctl|worker-agent) [^`]+)`", prose(page)):
        check_script(command)


def test_few_samples_are_not_run() -> None:
    """A sample that is only slow, or needs a program or its own cluster, gets a `run by` test instead."""
    exempt = Counter(page_name(page) for page in PAGES for each in read_samples(page) if each.reason)
    assert exempt == {
        "agents/workspaces.md": 1,
        "deploy/machines.md": 1,
        "deploy/windows.md": 2,
    }


def test_the_examples_in_the_help_use_real_commands_and_options() -> None:
    examples = re.findall(r"(?m)^ *Examples?:(.*\n(?: +\S.*\n)*)", "\n".join(commands()))
    assert examples
    for script in examples:
        check_script(script)


def test_the_extras_that_the_pages_install_exist() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    named = ",".join(re.findall(r"(?:/path/to/checkout|['\"]\.)\[([a-z\d,-]+)\]", text)).split(",")
    assert set(named) <= set(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"])


def test_nothing_fetches_the_package_from_an_index() -> None:
    """The name is not ours there. Install from a path, or use `install_advice`, which names an installed copy."""
    requirement = re.compile(
        r"fleet[-_]coordinator(\[|[=<>~]=)"
        r"|\b(install|upgrade|add|download|uvx|pipx run)( +-\S+)* +['\"`]?fleet[-_]coordinator",
        re.IGNORECASE,
    )
    directories = [ROOT / name for name in DIRECTORIES if name != "tests"]
    paths = [*ROOT.glob("*.md"), *(path for directory in directories for path in directory.rglob("*"))]
    sources = [path for path in paths if path.is_file() and "__pycache__" not in path.parts]
    found = [page_name(path) for path in sources if requirement.search(path.read_text("utf-8", errors="replace"))]
    assert found == ["coordinator/common/model/extras.py"]


@pytest.mark.parametrize("script", ["clusterctl task list", "X=$(clusterctl -o json tasks list --usr ann)"])
def test_a_wrong_command_is_noticed(script: str) -> None:
    with pytest.raises(click.UsageError):
        check_script(script)


def test_python_samples_import_what_they_use(tmp_path: Path) -> None:
    for sample in (each for page in PAGES for each in read_samples(page) if each.language == "python"):
        (tmp_path / (re.sub(r"\W", "_", sample.place) + ".py")).write_text(sample.code)
    subprocess.run([sys.executable, "-m", "ruff", "check", "--no-cache", "--select=F821", tmp_path], check=True)


@pytest.mark.full
def test_the_site_builds(tmp_path: Path) -> None:
    """The build has no warning, fills in the references and llms.txt, and loads nothing from other hosts."""
    subprocess.run([sys.executable, "-m", "tools.docs.site.main", "build", "-d", tmp_path], cwd=ROOT, check=True)
    expected = {
        "sdk": "Context.wait_for",
        "client": "AsyncTasksClient.submit",
        "client-types": "WouldMissDeadline",
        "cli": "clusterctl tasks submit",
        "http": "/v1/tasks/{id}/cancel",
        "metrics": "wait_time_p95",
    }
    for name, text in expected.items():
        assert text in (tmp_path / f"reference/{name}.html").read_text(), name
    rules = (tmp_path / "reference/metrics.html").read_text()
    assert "critical_disk_usage" in rules
    assert "scale_in_safe" in rules
    listed = re.findall(r"(?m)^- \[.+\]\((.+)\)", (tmp_path / "llms.txt").read_text())
    unlisted = {page_name(page) for page in PAGES} - {name.replace(".html", ".md") for name in listed}
    assert unlisted == {"README.md"}
    assert all((tmp_path / name).is_file() for name in listed)
    assert "clusterctl tasks submit" in (tmp_path / "reference/cli.md").read_text()
    assert "reference/sdk.html" in listed
    remote = re.compile(r'<(script|link|img)[^>]* (src|href)="https?:')
    assert [page for page in tmp_path.rglob("*.html") if remote.search(page.read_text())] == []


def test_the_guides_name_the_models_of_the_examples() -> None:
    """A provider retires a model within a year or two. To name newer ones, change examples/models.py first."""
    current = {models.OPENAI_MODEL, models.ANTHROPIC_MODEL, models.GOOGLE_MODEL}
    assert LlmSettings().model in current
    pattern = re.compile(r"\b(?:gpt-\d(?:\.\d|o)?|claude-[a-z]+-\d|gemini-\d)(?![\da-f]{4})(?:[\w.-]*\w)?")
    for page in PAGES:
        samples = "\n".join(each.code for each in read_samples(page))
        assert set(pattern.findall(samples)) <= current, page
