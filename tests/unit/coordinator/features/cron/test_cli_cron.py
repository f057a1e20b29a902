"""clusterctl cron without a cluster: the output for jobs, changes and launches, and time arguments."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import cron_pb2
from coordinator.cli import main as cli_main
from coordinator.common.console.formatting import duration, local_time
from coordinator.common.console.table import WIDTH
from coordinator.common.console.times import MOMENT
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import ConfigError
from coordinator.features.cron.cli import formatting
from coordinator.features.cron.cli.apply import applied_text
from coordinator.features.cron.cli.formatting import job_text, jobs_text, launches_table, next_times_text
from coordinator.features.cron.cli.job_file import load_jobs
from coordinator.features.cron.codec import job_spec_to_proto
from tests.support.fakes.session import FakeSession
from tools.dev.environment import ROOT

NOW_MS = 1_711_825_200_000
"""2024-03-30T19:00:00Z: the night before clocks go forward in Europe."""
NOW = local_time(NOW_MS)
HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def _now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(formatting, "now_unix_ms", lambda: NOW_MS)
    monkeypatch.setattr("coordinator.features.cron.cli.commands.now_unix_ms", lambda: NOW_MS)
    monkeypatch.setattr("coordinator.common.console.times.now_unix_ms", lambda: NOW_MS)


def view_of(spec: CronJobSpec, *next_unix_ms: int, **fields: object) -> records.CronJobView:
    """Return a job view as a master would."""
    job = records.CronJob(
        spec=from_proto(records.CronJobSpec, job_spec_to_proto(spec)), owner="w1", standbys=["w2"], source="api"
    )
    return records.CronJobView(job=job, next_unix_ms=next_unix_ms, **fields)  # type: ignore[arg-type]


def spec_of(**fields: object) -> CronJobSpec:
    """Return a valid job definition."""
    return CronJobSpec(**{"id": "tick", "schedule": "30 2 * * *", "command": ("true",), **fields})  # type: ignore[arg-type]


@pytest.mark.usefixtures("terminal")
class TestList:
    def test_list_shows_running_waiting_and_lateness(self) -> None:
        """The list has NOW and LATE columns, counts ages from the due time, and fits the width."""
        latest = records.Launch(
            job_id="tick",
            scheduled_at_unix_ms=NOW_MS - 60_000,
            due_unix_ms=NOW_MS - 50_000,
            state="waiting",
        )
        stats = {"latest": latest, "running": 1, "waiting": 2, "lateness_ms": 42}
        view = view_of(spec_of(schedule="0 */12 * * *"), NOW_MS + 5_000, **stats)
        text = jobs_text(records.ListJobsResponse(jobs=[view]))
        assert text.splitlines()[0].split() == "JOB SCHEDULE CLASS OWNER STANDBYS NEXT NOW LAST LATE".split()
        assert "in 5.0s  1 running, 2 waiting  waiting 50s ago  42ms" in text
        assert max(map(len, text.splitlines())) <= WIDTH

    def test_lateness_is_never_negative(self) -> None:
        """A worker clock 3 ms behind the leader's gives a lateness of 0 ms, not a negative one."""
        launch = records.Launch(
            job_id="tick",
            scheduled_at_unix_ms=NOW_MS,
            worker="w1",
            attempt=1,
            started_unix_ms=NOW_MS - 3,
            state="running",
        )
        assert launches_table([launch]).split()[-3:] == ["0ms", "-", "-"]
        view = view_of(spec_of(), NOW_MS + HOUR_MS, latest=launch, lateness_ms=-3)
        assert "last start was 0ms late" in job_text(view)

    def test_list_shows_last_result_and_jobs_without_a_worker(self) -> None:
        """The output has the last result although another run is active, and since when and why a job has no worker."""
        failed = records.Launch(scheduled_at_unix_ms=NOW_MS - 120_000, state="failed")
        running = records.Launch(scheduled_at_unix_ms=NOW_MS - 60_000, state="running")
        starved = {"starved_since_unix_ms": NOW_MS - 90_000, "starved_reason": "w1 is down"}
        view = view_of(spec_of(), NOW_MS + 5_000, latest=running, last_ended=failed, **starved)
        listed = " ".join(jobs_text(records.ListJobsResponse(jobs=[view])).split())
        assert "failed 2m ago" in listed
        assert "running" not in listed
        assert "waits" not in listed
        shown = " ".join(job_text(view).split())
        assert "now no worker for 1m30s: w1 is down" in shown
        assert "last failed 2m ago; the latest launch: running 1m ago" in shown

    def test_global_pause_is_shown_first(self) -> None:
        """A global pause is announced first, since it explains why nothing is due."""
        text = jobs_text(records.ListJobsResponse(jobs=[view_of(spec_of())], cron_paused=True))
        assert text.startswith("all schedules are paused; `clusterctl cron resume --all` resumes them\n\nJOB")
        assert " paused " in text.splitlines()[-1]


@pytest.mark.usefixtures("terminal")
class TestShow:
    def test_next_times_in_the_zone_and_in_utc_with_their_notes(self) -> None:
        """Next times appear in local time and UTC, with the time remaining and a note on DST changes."""
        spec = spec_of(time_zone="Europe/Berlin")
        text = next_times_text(view_of(spec, 1_711_846_800_000, 1_711_931_400_000))
        assert text.splitlines()[0].split() == "NEXT, Europe/Berlin NEXT, UTC IN NOTE".split()
        assert "2024-03-31 03:00:00+02:00  2024-03-31 01:00:00" in text
        assert "6h  clocks go forward from 02:00" in text
        assert "does not exist, runs once at 03:00" in " ".join(text.split()).replace("02:30 ", "")
        assert max(map(len, text.splitlines())) <= WIDTH

    def test_upcoming_dst_change_is_announced(self) -> None:
        """A later DST change is announced in advance, but only for jobs that it affects."""
        text = next_times_text(view_of(spec_of(time_zone="Europe/Berlin"), 1_711_931_400_000))
        said = " ".join(text.split())
        assert "later, 2024-10-27 02:30:00+02:00: clocks go back from 03:00 to 02:00: 02:30 occurs twice" in said
        assert "NOTE" not in text
        for quiet in (spec_of(schedule="@every 1h", time_zone="Europe/Berlin"), spec_of()):
            assert "later" not in next_times_text(view_of(quiet, 1_711_931_400_000))

    def test_utc_is_shown_once(self) -> None:
        """A job in UTC has no second time column."""
        assert next_times_text(view_of(spec_of(), NOW_MS + HOUR_MS)).splitlines()[0].split() == ["NEXT,", "UTC", "IN"]

    def test_a_schedule_of_a_newer_version_is_shown_without_notes(self) -> None:
        """An old clusterctl does not fail on an unknown schedule or time zone."""
        spec = spec_of(schedule="@fortnightly", time_zone="Mars/Olympus")
        assert "2024-03-30 20:00:00" in next_times_text(view_of(spec, NOW_MS + HOUR_MS))

    def test_every_option_is_shown(self) -> None:
        """The output has limits, labels, the jitter amount, and the policies with their parameters."""
        spec = spec_of(
            working_directory="/srv",
            user="nobody",
            memory_bytes_max=1 << 30,
            cpu_s_max=90.0,
            open_files_max=64,
            required_labels=(("disk", "nvme"),),
            jitter_s=30.0,
            environment=(("A", "1"),),
        )
        text = job_text(view_of(spec))
        for part in (
            "/srv",
            "nobody",
            "memory 1.0 GiB, CPU time 1m30s, open files 64",
            "disk=nvme",
            f"starts {duration(spec.jitter_ms / 1_000)} after each scheduled time (at most 30s)",
            "skip",
            "latest; may start 1m late",
            "on lost, at most 3 attempts, backoff 1.0s, doubling up to 5m",
            "A=1",
        ):
            assert part in text, part
        assert max(map(len, text.splitlines())) <= WIDTH


class TestHistory:
    def test_each_attempt_has_a_row(self) -> None:
        """The latest attempt comes first, and each row has its worker, lateness and reason."""
        launch = records.Launch(
            job_id="tick",
            scheduled_at_unix_ms=NOW_MS,
            due_unix_ms=NOW_MS + 1_000,
            attempt=2,
            worker="w2",
            state="running",
            reason="its worker was lost",
            started_unix_ms=NOW_MS + 6_000,
            earlier_attempts=[
                records.LaunchAttempt(
                    attempt=1,
                    worker="w1",
                    state="lost",
                    reason="its worker was lost",
                    started_unix_ms=NOW_MS + 1_005,
                    finished_unix_ms=NOW_MS + 4_005,
                )
            ],
        )
        header, second, first = launches_table([launch]).splitlines()
        assert header.split()[-3:] == ["LATE", "TOOK", "WHY"]
        assert second.split()[3:] == ["2", "w2", "running", "5.0s", "-", "-"]
        assert first.split()[3:] == ["1", "w1", "lost", "5ms", "3.0s", "its", "worker", "was", "lost"]

    @pytest.mark.parametrize(
        ("fields", "words"),
        [
            ({"state": "waiting", "reason": "queued behind 03:00:00Z"}, "waiting  -  -  queued behind 03:00:00Z"),
            ({"state": "waiting", "not_before_unix_ms": NOW_MS}, "attempt 1 not before "),
            (
                {
                    "state": "waiting",
                    "attempt": 1,
                    "reason": "x",
                    "earlier_attempts": [records.LaunchAttempt(reason="x")],
                },
                "attempt 2 pending",
            ),
            ({"state": "running", "cancel_reason": "by ann"}, "cancellation requested: by ann"),
            ({"state": "cancelled", "reason": "by ann", "cancel_reason": "by ann"}, "cancelled  -  -  by ann"),
            ({"state": "failed", "exit_status": 3, "trigger": "manual"}, "manual trigger; exit status 3"),
            ({"state": "failed", "exit_status": 3, "reason": "exit status 3 after 5 s"}, "-  exit status 3 after 5 s"),
        ],
    )
    def test_why_column_explains_waits_and_stops(self, fields: dict[str, object], words: str) -> None:
        """The WHY column says what a launch waits for or why it stops, without repeating a reason."""
        launch = records.Launch(job_id="t", scheduled_at_unix_ms=NOW_MS, **fields)  # type: ignore[arg-type]
        row = launches_table([launch]).splitlines()[1]
        assert " ".join(words.split()) in " ".join(row.split())


class TestApply:
    CHANGES = (
        records.JobFieldChange(job_id="new", field="schedule", after='"@daily"'),
        records.JobFieldChange(job_id="old", field="timeout_s", before="300.0", after="600.0"),
        records.JobFieldChange(job_id="old", field="environment.NAME", before='"x"', after=""),
    )

    def test_diff_is_shown_field_by_field(self) -> None:
        """The output lists created, changed, deleted and unchanged jobs, with the fields that differ."""
        answer = records.ApplyJobsResponse(
            created=["new"], changed=["old"], deleted=["gone"], unchanged=["a", "b"], changes=self.CHANGES
        )
        assert applied_text(answer, dry_run=True).splitlines() == [
            "would create new",
            '    schedule = "@daily"',
            "would change old",
            "    timeout_s: 300.0 -> 600.0",
            '    environment.NAME: "x" -> (none)',
            "would delete gone",
            "unchanged: a, b",
        ]
        assert applied_text(answer, dry_run=False).splitlines()[::2][:2] == ["created new", "changed old"]


class TestTimeArguments:
    @pytest.mark.parametrize(
        ("text", "unix_ms"),
        [
            ("2024-03-30 19:00:00+00:00", NOW_MS),
            ("2024-03-30T20:00+01:00", NOW_MS),
            ("2024-03-30T19:00:00Z", NOW_MS),
            ("2h30m", NOW_MS - 9_000_000),
            ("1d", NOW_MS - 86_400_000),
        ],
    )
    def test_times_and_ages(self, text: str, unix_ms: int) -> None:
        """Times printed in tables are accepted as input, and an age counts back from now."""
        assert MOMENT.convert(text, None, None) == unix_ms

    @pytest.mark.parametrize("text", ["", "yesterday", "5", "-1h", "2024-13-01", "9999-12-31T23:59:59-12:00"])
    def test_invalid_time_is_rejected(self, text: str) -> None:
        """An invalid time gives a one-line error with the accepted formats."""
        with pytest.raises(click.BadParameter, match='is not a valid time; use "2026'):
            MOMENT.convert(text, None, None)


class FakeClient:
    """A fake client that returns fixed jobs and launches and records the requests."""

    def __init__(self, launches_kept: int = 200) -> None:
        self.cron = SimpleNamespace(
            list=self.list_jobs, history=self.list_launches, cancel=self.cancel_launches, set_paused=self.set_job_paused
        )
        self.asked: list[tuple[str, object]] = []
        self.launches_kept = launches_kept

    def close(self) -> None:
        """Do nothing."""

    def change_settings(self, **changes: object) -> records.ChangeSettingsResponse:
        """Record the changes."""
        self.asked.append(("all", changes))
        return records.ChangeSettingsResponse(settings=records.Settings(launches_kept=9, launches_kept_s=60))

    def set_job_paused(self, job: str, paused: bool) -> cron_pb2.SetJobPausedResponse:
        """Record the pause."""
        self.asked.append((job, paused))
        return cron_pb2.SetJobPausedResponse()

    def status(self) -> records.GetStatusResponse:
        """Return the settings."""
        settings = records.Settings(launches_kept=self.launches_kept, launches_kept_s=30 * 86_400)
        return records.GetStatusResponse(settings=settings)

    def list_jobs(self) -> records.ListJobsResponse:
        """Return two jobs."""
        return records.ListJobsResponse(jobs=[view_of(spec_of(id=name)) for name in ("tick", "tock")])

    def list_launches(self, **fields: object) -> records.ListLaunchesResponse:
        """Return a running manual launch and an ended scheduled one in the same second."""
        self.asked.append(("list", fields))
        states: list[tuple[int, records.LaunchState]] = [(NOW_MS + 123, "running"), (NOW_MS, "failed")]
        return records.ListLaunchesResponse(
            launches=[records.Launch(job_id="tick", scheduled_at_unix_ms=at, state=state) for at, state in states],
            without_output=1,
        )

    def cancel_launches(self, job: str, **fields: object) -> records.CancelLaunchesResponse:
        """Record the cancellation."""
        self.asked.append((job, fields))
        return records.CancelLaunchesResponse(launches=[records.Launch(job_id=job, cancel_reason="x")])


class TestCommands:
    def run(self, *arguments: str, launches_kept: int = 200) -> tuple[list[tuple[str, object]], int, str]:
        """Run a command and return its requests, exit status and output."""
        client = FakeClient(launches_kept)
        session = FakeSession(client)
        result = CliRunner().invoke(cli_main.cli, ["cron", *arguments], obj=session)
        return client.asked, result.exit_code, result.output

    def test_pause_one_or_all(self) -> None:
        """--all changes a cluster setting, and exactly one of a job and --all is required."""
        assert self.run("pause", "tick")[0] == [("tick", True)]
        assert self.run("pause", "--all")[0] == [("all", {"cron_paused": True})]
        assert self.run("resume", "--all")[0] == [("all", {"cron_paused": False})]
        for arguments in (("pause",), ("resume", "tick", "--all")):
            asked, status, said = self.run(*arguments)
            assert (asked, status) == ([], 2)
            assert "specify either a job or --all" in said

    def test_cancel_by_the_time_that_the_history_shows(self) -> None:
        """--at needs only the second to select the running launch; without it, all launches are cancelled."""
        asked, status, said = self.run("cancel", "tick", "--at", "2024-03-30 19:00:00+00:00", "--reason", "why")
        assert asked[1:] == [("tick", {"scheduled_at_unix_ms": NOW_MS + 123, "reason": "why"})]
        assert status == 0
        assert said.startswith("cancellation requested:\n")
        assert self.run("cancel", "tick")[0] == [("tick", {"reason": ""})]

    def test_history_since(self) -> None:
        """--since is not cut off at the default number of launches."""
        (_, fields), *_ = self.run("history", "tick", "--since", "1h")[0]
        assert fields == {"job_id": "tick", "latest": 10_000, "missed": False, "since_unix_ms": NOW_MS - HOUR_MS}
        [(_, fields)] = self.run("history")[0]
        assert fields == {"job_id": "", "latest": 20, "missed": False, "since_unix_ms": 0}

    def test_keep_shows_and_changes_retention(self) -> None:
        """Without options `keep` changes nothing; with options it changes only those given."""
        asked, _, said = self.run("keep")
        assert (asked, said) == ([], "keeping 200 launches per job for up to 30d\n")
        asked, _, said = self.run("keep", "--days", "0.5")
        assert asked == [("all", {"launches_kept": None, "launches_kept_s": 43_200.0})]
        assert said == "keeping 9 launches per job for up to 1m\n"

    def test_history_marks_omitted_output(self) -> None:
        """A run whose output was omitted is not shown as having printed nothing."""
        said = self.run("history", "tick", "--output-of-runs")[2]
        assert said.count("\ntick at ") == 1
        assert "output of 1 earlier launches omitted" in " ".join(said.split())

    def test_history_notes_pruned_launches(self) -> None:
        """A note follows the table only if --since reaches back into pruned history."""
        for arguments, kept, line in (
            (("tick", "--since", "1h"), 2, f"before {NOW} for job tick has been pruned (launches_kept = 2)"),
            (("--missed", "--since", "1h"), 2, "for job tick (and other jobs) has been pruned"),
            (("tick", "--since", "31d"), 200, "has been pruned (launches_kept_s = 2592000)"),
        ):
            _, status, said = self.run("history", *arguments, launches_kept=kept)
            assert status == 0
            assert line in " ".join(said.splitlines()[-2:])
            assert said.count("has been pruned") == 1
        assert "has been pruned" not in self.run("history", "tick", "--since", "1h")[2]
        assert "has been pruned" not in self.run("history", "tick", launches_kept=2)[2]


@pytest.mark.parametrize("table", ["cron.job", "corn.jobs", "job"])
def test_a_misspelled_job_table_is_refused(tmp_path: Path, table: str) -> None:
    """Ignoring the table would let --prune delete its jobs. The other sections of cluster.toml are accepted."""
    reference, path = ROOT / "cluster.toml", tmp_path / "jobs.toml"
    assert load_jobs(reference).jobs
    path.write_text(f'{reference.read_text()}\n[[{table}]]\nid = "hidden"\n')
    with pytest.raises(ConfigError, match="unknown key"):
        load_jobs(path)
