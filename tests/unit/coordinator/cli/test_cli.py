"""clusterctl without a cluster: formatting, tables, structured output, job files, help and errors."""

from __future__ import annotations

import dataclasses
import datetime
import io
import json
import re
import socket
import tomllib
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import types_pb2
from coordinator.cli import main as cli_main
from coordinator.cli.events import KINDS, event_text
from coordinator.cli.masters import masters_table
from coordinator.cli.moves import move_text, moves_table
from coordinator.cli.nodes import node_text, nodes_table
from coordinator.cli.shards import shards_table
from coordinator.cli.status import status_text
from coordinator.cli.verdict import evaluate_health
from coordinator.common.config.loader import render
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console import formatting
from coordinator.common.console.output import multiline
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import WIDTH, Column, facts, paragraph, table
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.common.model.errors import ConfigError
from coordinator.core import machine
from coordinator.features.cron.cli.formatting import jobs_text, launches_table
from coordinator.features.cron.cli.job_file import load_jobs, parse_jobs
from coordinator.features.cron.codec import job_spec_to_proto
from tests.support.fakes.session import FakeSession
from tools.dev.environment import ROOT

EVERY_OPTION = CronJobSpec(
    id="a",
    schedule="@every 1h30m",
    time_zone="Europe/Vienna",
    priority_class=3,
    command=("true", "--now"),
    environment=(("NAME", "value"), ("OTHER", "")),
    secret_files=(("API_KEY", "/run/secrets/key"),),
    secret_variables=(("TOKEN", "BILLING_TOKEN"),),
    timeout_s=5.5,
    working_directory="work",
    user="nobody",
    memory_bytes_max=1 << 30,
    cpu_s_max=2.5,
    open_files_max=64,
    required_labels=(("disk", "nvme"),),
    every_machine=True,
    alert_channel="billing",
    jitter_s=30.0,
    overlap=OverlapPolicy.CANCEL_PREVIOUS,
    overlap_limit=3,
    catch_up=CatchUpPolicy.ALL,
    catch_up_window_s=60.0,
    catch_up_limit=4,
    start_deadline_s=7.0,
    retry=RetryPolicy.ON_FAILURE,
    attempts_max=5,
    retry_backoff_s=2.0,
    retry_backoff_s_max=20.0,
    description="Everything that a job may say",
)
"""Every option has a non-default value; a test checks this."""


def all_commands() -> Iterator[tuple[list[str], click.Command]]:
    """Yield every command in the tree with its path."""
    waiting: list[tuple[list[str], click.Command]] = [([], cli_main.cli)]
    while waiting:
        path, command = waiting.pop()
        yield path, command
        if isinstance(command, click.Group):
            context = click.Context(command)
            for name in command.list_commands(context):
                subcommand = command.get_command(context, name)
                assert subcommand is not None
                waiting.append(([*path, name], subcommand))


def free_address() -> str:
    """Return a local address that nothing listens on."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{listener.getsockname()[1]}"


def assert_fits(text: str) -> None:
    """Assert that no line exceeds the table width."""
    assert [line for line in text.splitlines() if len(line) > WIDTH] == []


class TestFormatting:
    @pytest.mark.parametrize(
        ("seconds", "text"),
        [(0, "0ms"), (0.85, "850ms"), (4.25, "4.2s"), (42, "42s"), (725, "12m5s"), (3_600, "1h"), (273_600, "3d4h")],
    )
    def test_duration(self, seconds: float, text: str) -> None:
        """Durations show their two largest units."""
        assert formatting.duration(seconds) == text

    def test_local_time_has_an_offset(self) -> None:
        """A time names its offset from UTC, so that two people read the same moment."""
        zone = datetime.timezone(datetime.timedelta(hours=5, minutes=30))
        assert formatting.local_time(1_700_000_000_000, zone) == "2023-11-15 03:43:20+05:30"
        assert formatting.local_time(0) == "-"

    def test_hash_range_is_shown_with_inclusive_bounds(self) -> None:
        """The last range ends with the last hash, although its `hi` is written as 0."""
        assert formatting.range_text(0, 1 << 56) == "0000000000000000..00ffffffffffffff"
        assert formatting.range_text(255 << 56, 0) == "ff00000000000000..ffffffffffffffff"
        assert formatting.share(0, 0) == 1.0

    def test_enum_names_drop_their_prefix(self) -> None:
        """Enum names lose their protobuf prefix, and an unknown number is kept."""
        assert formatting.enum_name(types_pb2.NodeState.DESCRIPTOR, types_pb2.NODE_STATE_ACTIVE) == "active"
        assert formatting.word("timed_out") == "timed out"
        assert formatting.enum_name(types_pb2.NodeState.DESCRIPTOR, 99) == "99"

    @pytest.mark.parametrize(("part", "text"), [(0, "0.00%"), (1 / 256, "0.39%"), (0.125, "12.5%"), (1, "100%")])
    def test_percent(self, part: float, text: str) -> None:
        """Percentages show only significant digits."""
        assert formatting.percent(part) == text


@given(st.lists(st.tuples(st.text(), st.text().map(lambda text: multiline(f"{text}\n{text} " * 60))), max_size=4))
def test_each_row_is_one_line_in_a_pipe(rows: list[tuple[str, str]]) -> None:
    """That holds for every way to lay out rows, even if a cell is long or has lines of its own."""
    columns = (Column("ID"), Column("WHY", wrap=True))
    assert len(table(columns, rows).split("\n")) == 1 + len(rows)
    assert len(facts([("first", "row"), *rows]).split("\n")) == 1 + len(rows)
    for _, text in rows:
        assert "\n" not in paragraph(text, "warning: ")
    assert "\n" not in event_text(records.Event(kind="cron", subject="a" * 63, message="long " * 30))


@pytest.mark.usefixtures("terminal")
class TestTable:
    def test_wide_characters_and_markup(self) -> None:
        """Columns align by terminal width, and user data is never parsed as markup."""
        text = table((Column("ID"), Column("VALUE", wrap=True)), [["日本", "a"], ["b", "[red]x[/red]\n:smile:"]])
        assert text.splitlines() == ["ID    VALUE", "日本  a", r"b     [red]x[/red]\n:smile:"]

    def test_long_text_wraps_but_ids_do_not(self) -> None:
        """A long reason wraps, while ids stay whole."""
        text = table((Column("ID"), Column("WHY", wrap=True)), [["w" * 40, "because " * 20]])
        assert_fits(text)
        assert "w" * 40 in text
        assert text.count("because") == 20

    def test_too_wide_table_is_printed_as_blocks(self) -> None:
        """Ids that do not fit side by side are stacked, not truncated."""
        row = [letter * 60 for letter in "abc"]
        text = table(tuple(Column(title) for title in ("ONE", "TWO", "THREE")), [row])
        assert_fits(text)
        assert all(cell in text for cell in row)

    def test_stats_line_up_on_the_right(self) -> None:
        """Right-aligned columns line up in a small table."""
        text = table((Column("ID"), Column("COUNT", right=True)), [["a", "7"], ["bb", "12"]])
        assert text.splitlines() == ["ID  COUNT", "a       7", "bb     12"]

    @given(
        st.lists(
            st.tuples(
                st.text(st.characters(codec="ascii", categories=["L", "N"]), min_size=1, max_size=64),
                st.text(st.characters(codec="ascii", categories=["L", "Zs"]), max_size=300),
            ),
            max_size=5,
        )
    )
    def test_ids_are_never_truncated(self, rows: list[tuple[str, str]]) -> None:
        """For any ids and reasons, the table shows every id whole and fits the width if the words allow it."""
        text = table((Column("ID"), Column("WHY", wrap=True)), [list(row) for row in rows])
        for name, why in rows:
            assert name in text
            assert all(word in text for word in why.split())
        if all(len(word) <= 30 for _, why in rows for word in why.split()):
            assert_fits(text)

    def test_long_values_wrap_with_a_hanging_indent(self) -> None:
        """A long value wraps with a hanging indent."""
        lines = facts([("name", "word " * 40), ("n", "1")]).splitlines()
        assert lines[1].startswith("      word")
        assert lines[-1] == "n     1"


class TestStructuredOutput:
    def test_output_includes_every_field(self) -> None:
        """Structured output uses the .proto field names, includes defaults, and keeps numbers as numbers."""
        plain = to_plain(records.Shard(id=(1 << 63) + 1, hi=1 << 62, in_sync=["w1", "w2"]))
        assert plain == {
            "id": (1 << 63) + 1,
            "lo": 0,
            "hi": 1 << 62,
            "epoch": 0,
            "primary": "",
            "in_sync": ["w1", "w2"],
            "joining": [],
            "absent": [],
            "generation": 0,
            "moved_unix_ms": 0,
            "initialized": False,
            "parents": [],
            "base_sequence": 0,
            "eligible": [],
            "forks": [],
            "restoring_from": "",
            "lost_primaries": [],
            "quarantine": "",
            "lo_hex": "0x0000000000000000",
            "last_hex": "0x3fffffffffffffff",
        }
        assert to_plain(records.Shard())["last_hex"] == "0x" + "f" * 16
        assert json.loads(json.dumps(plain)) == plain

    def test_enums_maps_bytes_and_absence(self) -> None:
        """Enum names are short, maps are sorted, bytes become text, and an absent message is omitted."""
        node = records.Node(state="draining", labels={"b": "2", "a": "1"})
        plain = to_plain(node)
        assert plain["state"] == "draining"
        assert list(plain["labels"].items()) == [("a", "1"), ("b", "2")]  # type: ignore[union-attr]
        assert to_plain(records.Launch(output=b"caf\xc3\xa9 \xff"))["output"] == "café \ufffd"
        assert "latest" not in to_plain(records.CronJobView())


class TestViews:
    @pytest.mark.usefixtures("terminal")
    def test_status_shows_warnings_first(self) -> None:
        """Warnings come first in the status output."""
        answer = records.GetStatusResponse(
            cluster_name="demo",
            leader_id="m1",
            problems=["worker w2 is down since 12:00, and 17 shards are short of a replica " * 3],
            nodes_by_state={"active": 2, "down": 1},
            shards=256,
            masters=[records.Master(id="m1", role="leader", grpc_address="127.0.0.1:7101")],
        )
        text = status_text(answer, evaluate_health(answer))
        assert text.startswith("warning: worker w2 is down")
        assert "2 active, 1 down" in text
        assert_fits(text)

    @pytest.mark.usefixtures("terminal")
    def test_tables_fit_with_long_names(self) -> None:
        """All tables keep the width and the ids with names as long as those of Kubernetes pods."""
        pod, other = "fleet-worker-5d8f7c9b6d-x2vqk", "fleet-worker-5d8f7c9b6d-7hjk2"
        node = records.Node(id=pod, zone="europe-west1-b", state="active", weight=1.5)
        view = records.NodeView(node=node, primaries=1234, replicas=5678, connected=True, key_share=0.12)
        shard = records.Shard(id=65_535, epoch=99_999, primary=pod, in_sync=[other, pod], joining=[other])
        move = records.Move(id=7, shard_id=9, source=pod, target=other, reason="balance " * 30)
        spec = records.CronJobSpec(id="nightly_report_of_everything", schedule="*/15 0-6 1,15 * 1-5")
        job = records.CronJob(spec=spec, owner=pod, standbys=[other, pod])
        launch = records.Launch(job_id=spec.id, worker=pod, reason="its worker was lost " * 5)
        for text in (
            nodes_table([view]),
            node_text(view),
            shards_table([shard]),
            shards_table([shard], []),
            moves_table([move]),
            jobs_text(records.ListJobsResponse(jobs=[records.CronJobView(job=job)])),
            launches_table([launch]),
        ):
            assert_fits(text)
            assert pod in text

    @pytest.mark.usefixtures("terminal")
    def test_copy_progress_is_shown(self) -> None:
        """The list and the detail view show a copy's progress, rate and remaining time, or "-" if unknown."""
        moves = [records.Move(id=number, shard_id=9, source="w1", target="w2", reason="balance") for number in (7, 8)]
        progress = records.MoveProgress(
            move_id=7, copied_rows=250, copy_rows=1_000, copied_bytes=3 << 20, bytes_per_s=1_572_864.0, remaining_s=12.0
        )
        header, running, waiting = moves_table(moves, [progress]).splitlines()
        assert re.search(r"COPIED +RATE +LEFT", header)
        assert re.search(r"25\.0% +1\.5 MiB/s +12s", running)
        assert re.search(r"- +- +- +balance", waiting)
        assert "250 of about 1000 rows (25.0%), 3.0 MiB, 1.5 MiB/s, 12s left" in move_text(moves[0], progress)
        assert_fits(moves_table(moves, [progress]))

    def test_unreachable_master_says_why(self) -> None:
        """A master that does not answer has no stats but a reason."""
        master = records.Master(id="m3", role="unreachable", grpc_address="h:1", problem="connection refused")
        text = masters_table([master])
        assert text.splitlines()[-1] == "m3: connection refused"

    def test_skewed_clock_is_reported(self) -> None:
        """The list of masters names each skewed clock, its offset and the consequence."""
        off = records.Master(id="m2", role="follower", clock_offset_ms=-830, clock_is_skewed=True)
        bad = records.Master(
            id="m3", role="follower", clock_offset_ms=9_996, clock_is_skewed=True, refuses_to_lead=True
        )
        text = masters_table([records.Master(id="m1", role="leader"), off, bad])
        assert text.splitlines()[-2:] == [
            "m2: its wall clock is 0.83 s behind the other masters'",
            "m3: its wall clock is 10 s ahead of the other masters', so it refuses to lead",
        ]


class TestJobFiles:
    def test_toml_yaml_and_json_give_the_same_job(self, tmp_path: Path) -> None:
        """TOML, YAML and JSON give the same job, and omitted fields get defaults."""
        (tmp_path / "a.toml").write_text(
            '[[cron.jobs]]\nid = "a"\nschedule = "* * * * *"\ncommand = ["true"]\noverlap = "allow"\ntimeout_s = 5\n'
        )
        (tmp_path / "a.yaml").write_text(
            'jobs:\n- {id: a, schedule: "* * * * *", command: ["true"], overlap: allow, timeout_s: 5}\n'
        )
        (tmp_path / "a.json").write_text(
            '[{"id": "a", "schedule": "* * * * *", "command": ["true"], "overlap": "allow", "timeout_s": 5}]'
        )
        jobs = [load_jobs(tmp_path / name).jobs for name in ("a.toml", "a.yaml", "a.json")]
        assert jobs[0] == jobs[1] == jobs[2]
        assert jobs[0][0].overlap is OverlapPolicy.ALLOW
        assert jobs[0][0].catch_up is CatchUpPolicy.LATEST
        assert jobs[0][0].timeout_s == 5.0

    def test_what_is_printed_can_be_applied(self) -> None:
        """`cron apply` takes what `cron show` and `cron list` print, with every option of a job."""
        view = records.CronJobView(
            job=records.CronJob(spec=from_proto(records.CronJobSpec, job_spec_to_proto(EVERY_OPTION)), owner="w1")
        )
        assert parse_jobs(to_plain(view), "shown").jobs == [EVERY_OPTION]
        assert parse_jobs(to_plain(records.ListJobsResponse(jobs=[view])), "listed").jobs == [EVERY_OPTION]
        assert parse_jobs(to_plain(view)["job"], "job").jobs == [EVERY_OPTION]

    def test_sample_job_sets_every_option(self) -> None:
        """The tests here cannot miss a new option, except those that exclude `command`."""
        default = CronJobSpec(id="", schedule="")
        same = {name for name, value in dataclasses.asdict(default).items() if getattr(EVERY_OPTION, name) == value}
        assert same == {"python", "task", "task_arguments", "task_user", "fan_out"}

    def test_every_option_round_trips_through_toml(self) -> None:
        """A job rendered for cluster.toml, with or without defaults, parses to the same job."""
        config = ClusterConfig(cron=CronSettings(jobs=(EVERY_OPTION,)))
        for complete in (False, True):
            text = render(config, complete=complete)
            assert parse_jobs(tomllib.loads(text), "cluster.toml", toml=text).jobs == [EVERY_OPTION]

    def test_all_errors_are_reported_together(self) -> None:
        """All errors in a file are reported at once, each with its job, the value and the accepted values."""
        wrong_form = [
            {"id": "a", "schedule": "* * * * *", "command": "true", "overlp": "skip"},
            {"id": "b", "schedule": "* * * * *", "python": "m:f", "timeout_s": "long", "overlap": "sometimes"},
        ]
        with pytest.raises(ConfigError) as caught:
            parse_jobs({"jobs": wrong_form}, "jobs.yaml")
        for part in ("overlp", "did you mean overlap", "jobs[0].command", "jobs[1].timeout_s", "sometimes"):
            assert part in str(caught.value)
        assert all(problem.startswith("jobs.yaml: ") for problem in caught.value.problems)
        wrong_sense = [
            {"id": "a", "schedule": "61 * * * *", "command": ["true"]},
            {"id": "b", "schedule": "* * * * *", "command": ["true"], "python": "m:f"},
            {"id": "b", "schedule": "* * * * *", "python": "m:f", "time_zone": "Mars/Olympus"},
        ]
        with pytest.raises(ConfigError) as caught:
            parse_jobs(wrong_sense, "jobs.yaml")
        for part in (
            'jobs.yaml: jobs[0].schedule = "61 * * * *" is not a cron expression: bad minute "61"',
            'jobs.yaml: jobs[1].python = "m:f" conflicts with command; set exactly one of them',
            'jobs.yaml: jobs[2].time_zone = "Mars/Olympus" is not an IANA time zone',
            'jobs.yaml: jobs[2].id = "b" duplicates jobs[1].id = "b"; use another',
        ):
            assert part in str(caught.value)

    def test_toml_errors_include_line_numbers(self, tmp_path: Path) -> None:
        """Type and validation errors both give file, line, key, value and the fix."""
        file = tmp_path / "jobs.toml"
        file.write_text(
            """[[jobs]]
id = "a"
command = ["true"]
schedule = "@every 5"
jitter_s = -1
[[jobs]]
id = "b"
schedule = "@daily"
python = "m:f"
retry = "sometimes"
"""
        )
        with pytest.raises(ConfigError) as caught:
            load_jobs(file)
        said = [problem.removeprefix(str(file)) for problem in caught.value.problems]
        assert [problem.split(" is ")[0].split(" has ")[0] for problem in said] == [
            ':4: jobs[0].schedule = "@every 5"',
            ":5: jobs[0].jitter_s = -1",
            ':10: jobs[1].retry = "sometimes"',
        ]
        assert 'use "@every 90s"' in said[0]
        assert "use 0 to 86400" in said[1]
        assert 'use "never", "on_lost" or "on_failure"' in said[2]

    def test_keys_at_the_wrong_level_are_refused(self) -> None:
        """A key at the wrong level is not silently ignored."""
        with pytest.raises(ConfigError, match=r"jobs.yaml: unknown key time_zone; only `jobs`, `set` and `prune`"):
            parse_jobs({"jobs": [], "time_zone": "Europe/Berlin"}, "jobs.yaml")

    def test_file_that_cannot_be_read(self, tmp_path: Path) -> None:
        """A missing, malformed or unrelated file gives one error that names it."""
        (tmp_path / "bad.toml").write_text("jobs = [")
        (tmp_path / "other.yaml").write_text("colour: blue\n")
        for name in ("missing.yaml", "bad.toml", "other.yaml"):
            with pytest.raises(ConfigError) as caught:
                load_jobs(tmp_path / name)
            assert len(caught.value.problems) == 1
            assert name in caught.value.problems[0]


class TestProgress:
    def test_spinner_on_a_terminal(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """A terminal shows the status verbatim and gets its cursor back afterwards."""
        stream = io.StringIO()
        monkeypatch.setattr(stream, "isatty", lambda: True)
        monkeypatch.setenv("TERM", "xterm")
        with Progress(stream) as progress:
            progress.update("[bold] 3 left")
        assert "\x1b[?25h" in stream.getvalue().partition("[bold] 3 left")[2]

    def test_plain_lines_where_there_is_no_terminal(self, capsys: pytest.CaptureFixture[str]) -> None:
        """A log gets few lines, and none twice."""
        now_s = [0.0]
        with Progress(now=lambda: now_s[0]) as progress:
            for left in (3, 3, 2, 1):
                progress.update(f"{left} left")
                now_s[0] += 1.5
        assert capsys.readouterr().err.splitlines() == ["3 left", "2 left"]

    def test_wait_ends_on_completion_or_timeout(self) -> None:
        """Waiting ends when nothing is left, and with False when the time is up."""
        now_s = [0.0]

        def sleep(seconds: float) -> None:
            now_s[0] += seconds

        left = [2, 1, 0]
        with Progress(now=lambda: now_s[0]) as progress:
            assert wait_until(lambda: f"{left.pop(0)}" if left else None, 10, progress, sleep)
            assert not wait_until(lambda: "one left", 10, progress, sleep)
        assert now_s[0] >= 10


class TestCommands:
    @pytest.mark.parametrize(
        ("path", "command"), list(all_commands()), ids=[" ".join(path) or "clusterctl" for path, _ in all_commands()]
    )
    def test_help_fits_the_width_and_has_examples(self, path: list[str], command: click.Command) -> None:
        """Every command's help fits the width, has no truncated summaries, and includes an example."""
        result = CliRunner().invoke(cli_main.cli, [*path, "--help"], prog_name="clusterctl")
        assert result.exit_code == 0
        assert_fits(result.output)
        assert not re.search(r"\w\.\.\.$", result.output.partition("Commands:")[2], re.MULTILINE)
        if not isinstance(command, click.Group):
            assert "Example" in result.output

    def test_the_help_shows_every_command_in_one_section(self) -> None:
        """A new command must be added to `SECTIONS`."""
        shown = re.findall(r"(?m)^  ([a-z][a-z-]*)  +[A-Z]", CliRunner().invoke(cli_main.cli, ["--help"]).output)
        assert sorted(shown) == sorted(command.name for command in cli_main.COMMANDS)

    def test_every_mentioned_command_exists(self) -> None:
        """Messages, alerts, pages, guides and deployment files name only real commands and subcommands."""
        commands = {" ".join(path): command for path, command in all_commands()}
        # A mention may have global options, and may continue on the next line if it is quoted.
        mention = re.compile(
            r"(?<![\w-])clusterctl(?: -[\w-]+ [^\s`]+)* ([a-z][a-z -]*)|`clusterctl\s+([a-z][a-z\s-]*)"
        )
        paths = [
            path for name in ("coordinator", "worker_agent", "proto", "tools") for path in (ROOT / name).rglob("*")
        ]
        wrong = []
        for path in (*paths, *ROOT.glob("*.md"), ROOT / "cluster.toml"):
            if not path.is_file() or path.suffix == ".pyc":
                continue
            text = path.read_text(encoding="utf-8", errors="replace")
            # Comments and docstrings also use the bare name in sentences.
            for found in mention.finditer(re.sub(r'(#|""")[^`\n]*clusterctl [^`\n]*', "", text)):
                name, *words = (found[1] or found[2]).split()
                while isinstance(commands.get(name), click.Group) and words and words[0][0] != "-":
                    name += " " + words.pop(0)
                if name not in commands:
                    wrong.append(f"{path.relative_to(ROOT)}: {found[0]}")
        assert not wrong, "\n".join(wrong)

    def test_every_documented_command_exists(self) -> None:
        """Every documented command exists."""
        wanted = """status; nodes list; nodes show; nodes drain; nodes undrain; nodes remove; nodes set-weight;
        shards list; shards show; shards split; shards merge; shards locate; rebalance; moves list; moves show;
        moves abort; cron list; cron show; cron apply; cron delete; cron pause; cron resume; cron trigger;
        cron cancel; cron history; events; masters list; masters transfer; masters replace; backup; restore;
        config check; certs init; certs issue; certs show; completion"""
        assert {" ".join(part.split()) for part in wanted.split(";")} <= {" ".join(path) for path, _ in all_commands()}

    @pytest.mark.parametrize(
        "arguments",
        [
            ["nosuch"],
            ["nodes", "drain"],
            ["nodes", "remove"],
            ["nodes", "remove", "w1", "--machine", "10.0.0.3"],
            ["nodes", "remove", "w1", "--dry-run"],
            ["machines", "remove", "10.0.0.3", "--drain", "--dry-run"],
            ["-o", "xml", "status"],
            ["shards", "show", "x"],
            ["events", "--follow", "audit"],
            ["rebalance", "set"],
            ["dev", "--app", "a:b", "check"],
            ["quota", "set", "user", "", "--defaults"],
            ["quota", "reset", "user"],
            ["quota", "reset", "cluster"],
            ["quota", "reset", "user", ""],
            ["quota", "reset", "cluster", "usd_per_month=unlimited"],
            ["rebalance", "plan", "--replicas", "3"],
        ],
    )
    def test_usage_errors_exit_with_status_2(self, arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
        """Wrong usage exits with status 2 and prints the usage."""
        assert cli_main.run(arguments) == 2
        assert "Usage: clusterctl" in capsys.readouterr().err

    def test_misplaced_global_option_gets_a_hint(self, capsys: pytest.CaptureFixture[str]) -> None:
        """A misplaced global option gets a hint instead of "no such option"."""
        assert cli_main.run(["nodes", "list", "--timeout", "5"]) == 2
        assert "--timeout goes before the command: clusterctl --timeout" in capsys.readouterr().err

    def test_events_can_be_filtered_by_every_kind(self) -> None:
        """The kinds that the machine records are those of `events --kind`."""
        sources = [path.read_text() for path in Path(machine.__file__).parents[2].rglob("*.py")]
        recorded = {kind for source in sources for kind in re.findall(r"draft\.record\(\s*\"(\w+)\"", source)}
        assert recorded == set(KINDS)

    def test_config_check(self, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
        """A bad configuration exits with 1 and names its faults, also for scripts."""
        path = tmp_path / "cluster.toml"
        path.write_text("colour = 'blue'\n")
        assert cli_main.run(["config", "check", str(path)]) == 1
        assert "colour" in capsys.readouterr().out
        assert cli_main.run(["config", "check", str(path), "-o", "json"]) == 1
        answer = json.loads(capsys.readouterr().out)
        assert answer["valid"] is False
        assert any("colour" in problem for problem in answer["problems"])
        assert cli_main.run(["config", "check", str(tmp_path / "missing.toml")]) == 1
        assert "missing.toml" in capsys.readouterr().out

    def test_example_configuration_passes_config_check(self, capsys: pytest.CaptureFixture[str]) -> None:
        """The cluster.toml of the checkout passes its own check."""
        assert cli_main.run(["config", "check", str(ROOT / "cluster.toml")]) == 0
        assert "15 cron jobs" in " ".join(capsys.readouterr().out.split())


def test_rebalance_changes_the_number_of_replicas() -> None:
    """Only the given setting is changed, and the output shows the resulting settings."""
    client = mock.Mock()
    client.change_settings.return_value.settings = records.Settings(replicas=3)
    result = CliRunner().invoke(cli_main.cli, ["rebalance", "set", "--replicas", "3"], obj=FakeSession(client))
    assert result.output == "rebalancing is on; each shard gets 3 replicas; the copy rate is not limited\n"
    client.change_settings.assert_called_once_with(copy_bytes_per_s=None, replicas=3)


@pytest.mark.usefixtures("terminal")
def test_an_event_with_a_long_name_stays_readable() -> None:
    """The message of an event with a long subject gets its own lines, within the width."""
    event = records.Event(kind="cron", subject="a" * 63, message="owner is w3, was nobody; " * 5)
    first, *rest = event_text(event).splitlines()
    assert first.endswith("a" * 63)
    assert all(len(line) <= WIDTH for line in (first, *rest))
    assert len(rest) == 2
    short = records.Event(kind="cron", subject="loop_01", message="owner is w3, was nobody")
    assert event_text(short).endswith("loop_01   owner is w3, was nobody")


@pytest.mark.parametrize(("text", "at"), [("1", 1), ("0x10", 16), ("0xffffffffffffffff", 2**64 - 1)])
def test_a_split_point_is_decimal_or_hexadecimal(text: str, at: int) -> None:
    client = mock.Mock()
    client.shards.split.return_value = mock.Mock(lower_shard_id=8, upper_shard_id=9)
    result = CliRunner().invoke(cli_main.cli, ["shards", "split", "7", "--at", text], obj=FakeSession(client))
    assert result.output == "shard 7 is now shard 8 and shard 9\n"
    client.shards.split.assert_called_once_with(7, at=at)


@pytest.mark.parametrize("text", ["0", "-1", "ff", str(2**64)])
def test_an_invalid_split_point_is_refused(text: str) -> None:
    client = mock.Mock()
    result = CliRunner().invoke(cli_main.cli, ["shards", "split", "7", "--at", text], obj=FakeSession(client))
    assert f"'{text}' is not a valid key hash" in result.output
    client.shards.split.assert_not_called()
