"""An imported crontab keeps its host, user and meaning, and has a set and ids that stay the same."""

from __future__ import annotations

import os
import sys
from pathlib import Path, PurePosixPath
from unittest import mock

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from coordinator.cli.main import cli
from coordinator.common.model.cron import local_hostname
from coordinator.common.model.options import check_id
from coordinator.features.cron.cli import crontab_origin
from coordinator.features.cron.cli.job_file import load_jobs
from coordinator.features.cron.importing import names
from coordinator.features.cron.importing.crontab import CRON_PATH
from tests.unit.coordinator.features.cron.test_import import CRON_JOB, convert

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX accounts and paths")

ANN = ("--host", "web1", "--user", "ann")
SYSTEM_CRONTAB = """\
SHELL=/bin/sh
PATH=/usr/local/sbin:/usr/local/bin:/sbin:/bin:/usr/sbin:/usr/bin

# |  |  |  |  |
# *  *  *  *  * user-name command to be executed
17 *\t* * *\troot\tcd / && run-parts --report /etc/cron.hourly
25 6\t* * *\troot\ttest -x /usr/sbin/anacron || { cd / && run-parts --report /etc/cron.daily; }
47 6\t* * 7\troot\ttest -x /usr/sbin/anacron || ( cd / && run-parts --report /etc/cron.weekly )
#
"""


@pytest.fixture(autouse=True)
def _local_zone(monkeypatch):
    monkeypatch.setenv("TZ", "Europe/Vienna")


def run(*arguments, text=""):
    with mock.patch.object(crontab_origin, "_read_own_crontab", return_value=text):
        return CliRunner().invoke(cli, ["cron", "import", *map(str, arguments)], input=text)


def imported(directory, *arguments, text=""):
    result = run(*arguments, text=text)
    assert result.stdout, result.stderr
    (directory / "jobs.yaml").write_text(result.stdout)
    return load_jobs(directory / "jobs.yaml")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_a_job_runs_where_and_as_it_did_under_cron(tmp_path):
    """Without options, the host, account and time zone are this machine's, and the command says so."""
    (job,), result = convert(tmp_path, "0 4 * * * /opt/report\n")
    assert job.required_labels == (("hostname", local_hostname()),)
    assert (job.user, job.time_zone) == (pytest.importorskip("pwd").getpwuid(os.getuid()).pw_name, "Europe/Vienna")
    assert (job.working_directory, dict(job.environment)) == ("~", {"PATH": CRON_PATH, "SHELL": "/bin/sh"})
    for part in (local_hostname(), job.user, "Europe/Vienna", job.id.removesuffix("-report")):
        assert part in result.stderr.splitlines()[0]


@pytest.mark.parametrize(("on", "every_machine"), [("any", False), ("every", True)])
def test_the_operator_can_free_jobs_from_their_host(tmp_path, on, every_machine):
    """Both other placements drop the host's label."""
    (job,), _ = convert(tmp_path, "@daily /opt/report\n", *ANN, "--on", on)
    assert (job.required_labels, job.every_machine) == ((), every_machine)


def test_variables_apply_to_the_entries_below_them(tmp_path):
    """Quotes are removed, = in a command is no assignment, and cron's own variables take effect."""
    text = '@daily a --x=1\nPATH = "/opt/bin"\nHOME=/srv\nSHELL=/bin/bash\nCRON_TZ=Asia/Tokyo\n1 2 * * * X=1 b  -v\n'
    (first, second), _ = convert(tmp_path, text, *ANN)
    assert (first.command, first.time_zone) == (("/bin/sh", "-c", "a --x=1"), "Europe/Vienna")
    assert (second.command, second.time_zone) == (("/bin/bash", "-c", "X=1 b  -v"), "Asia/Tokyo")
    assert dict(second.environment) == {"PATH": "/opt/bin", "HOME": "/srv", "SHELL": "/bin/bash"}
    assert second.working_directory == "/srv"


def test_mailto_names_an_alert_channel(tmp_path):
    """An empty MAILTO clears the channel."""
    jobs, result = convert(tmp_path, 'MAILTO=Ops@example.com\n@daily a\nMAILTO=""\n@daily b\n', *ANN)
    assert [job.alert_channel for job in jobs] == ["ops_example_com", ""]
    assert "CLUSTER__ALERTS__CHANNELS__OPS_EXAMPLE_COM__URL" in result.stderr


def test_a_system_crontab_is_recognized_by_its_path(tmp_path):
    """Debian's entries get ids that tell them apart, and no description from the header."""
    path = write(tmp_path / "etc/crontab", SYSTEM_CRONTAB)
    file = imported(tmp_path, path, "--host", "web1")
    assert (file.job_set, file.prunes) == ("web1-crontab", True)
    periods = ("hourly", "daily", "weekly")
    assert [job.id for job in file.jobs] == [f"web1-crontab-run-parts-cron-{period}" for period in periods]
    assert {(job.user, job.description) for job in file.jobs} == {("root", "")}
    assert "allow_root_jobs" in run(path).stderr


def test_a_spool_file_names_its_user(tmp_path):
    """The set is the same as for `crontab -l` of that user."""
    file = imported(tmp_path, write(tmp_path / "var/spool/cron/crontabs/ann", "@daily a b\n"), "--host", "web1")
    assert (file.job_set, file.jobs[0].user) == ("web1-ann", "ann")


@pytest.mark.parametrize(
    ("script", "program"),
    [
        ("DB=orders /opt/backup.sh >> /var/log/x 2>&1", "backup"),
        ("cd /srv/app && nice -n 19 ionice -c 3 php8.2 artisan schedule:run", "artisan"),
        ("[ -x /usr/bin/report ] && timeout -k 5 1h env A=b /usr/bin/report", "report"),
        ("flock -w 10 /run/x.lock /usr/bin/python3 -u /opt/sync.py", "sync"),
        ("flock /run/x.lock -c 'cd /srv; ./rotate now'", "rotate"),
        ("/bin/bash -lc 'sleep 5; sudo -u bob rake db:clean'", "rake"),
        ("if [ -x /opt/a ]; then /opt/a; fi", "a"),
        ("python3 -c 'print(1)'", "python3"),
        ("cat%some input", "cat"),
        ("sleep 5", "sleep"),
        ("备份", "job"),
    ],
)
def test_an_id_names_the_program_that_does_the_work(tmp_path, script, program):
    """Assignments, guards, wrappers and interpreters are passed over."""
    (job,), _ = convert(tmp_path, f"@daily {script}\n", *ANN)
    assert job.id == f"web1-ann-{program}"


def test_ids_survive_edits_and_identical_lines_are_two_jobs(tmp_path):
    """A new schedule, argument or order changes no id."""
    before = "@daily DB=orders backup\n@daily DB=users backup\n@daily report -a\n@daily ping\n@daily ping\n"
    after = "@daily ping\n@hourly report -b\n@weekly DB=users backup\n@daily ping\n@daily DB=orders backup\n"
    expected = {f"web1-ann-{name}" for name in ("backup-orders", "backup-users", "report", "ping", "ping-2")}
    for text in (before, after):
        assert {job.id for job in convert(tmp_path, text, *ANN)[0]} == expected


@given(st.lists(st.text() | st.sampled_from(["a", "a-2", "a 2", "flock", "sh -c ''", "x" * 99]), max_size=6))
def test_any_scripts_get_distinct_valid_ids(scripts):
    """This holds under the longest set name too."""
    for job_set in ("s", "s" * 63):
        ids = names.job_ids(job_set, scripts)
        assert len(set(ids)) == len(scripts)
        assert not any(check_id(job_id) or "." in job_id for job_id in ids)


def test_different_crontabs_get_different_sets():
    """Each pair would share a set if the names were only joined and cleaned."""
    sets = [
        *(names.user_set(host, "ann") for host in ("a.example.com", "a-example-com", "a_example_com")),
        *(names.user_set("x" * 70 + end, "ann") for end in "12"),
        *(names.user_set("db", user) for user in ("www-data", "www_data", "backup", "crontab", "cron-d-backup")),
        names.user_set("db-www", "data"),
        names.system_set("db", "crontab", is_in_cron_d=False),
        *(names.system_set("db", name, is_in_cron_d=True) for name in ("crontab", "backup")),
        *(names.file_set("db", PurePosixPath(path)) for path in ("/a/backup", "/b/backup")),
    ]
    assert len(set(sets)) == len(sets)
    assert not any(check_id(name) or "." in name for name in sets)


def test_files_of_unknown_origin_do_not_prune_each_other(tmp_path, monkeypatch):
    """The set depends on the file, and not on how its path is written."""
    first, second = (write(tmp_path / name / "etc/crontab", "@daily root a\n") for name in "ab")
    monkeypatch.chdir(first.parent)
    sets = [imported(tmp_path, path).job_set for path in (first, Path("crontab"), second)]
    assert sets[0] == sets[1] != sets[2]


@pytest.mark.parametrize(
    ("lines", "description"),
    [
        ("# Old\n\n# Back up\n# the orders\n@daily a", "Back up the orders"),
        ("# See crontab(5)\n# \n# m h  dom mon dow   command\n@daily a", ""),
        ("# Old\n#0 5 * * 1 old\n# New\n@daily a", "New"),
        ("# Old\n# @weekly old\n@daily a", ""),
        ("# PASSWORD=hunter2\n@daily a", ""),
        ("# Settings\nA=b\n@daily a", ""),
        ("# (- installed on Monday)\n# (Cron version -- x)\n@daily a", ""),
        ("@daily a '# no' x#y ${#z} # it's nightly", "it's nightly"),
    ],
)
def test_comments_become_descriptions(tmp_path, lines, description):
    """Headers and disabled lines describe nothing."""
    (job,), _ = convert(tmp_path, lines, *ANN)
    assert job.description == description


@pytest.mark.parametrize(
    "line", ["@reboot root a", "61 * * * * root a", "* * *", "@daily /opt/a c", "no crontab for ann"]
)
def test_a_skipped_line_is_named_and_nothing_is_pruned(tmp_path, line):
    """Otherwise a typing mistake would delete the line's job."""
    arguments = ("-", "--system", "--set", "s")
    text = f"@daily bob b\n{line}\n"
    file = imported(tmp_path, *arguments, text=text)
    assert ([job.id for job in file.jobs], file.prunes) == (["s-b"], False)
    result = run(*arguments, text=text)
    assert result.exit_code == 1
    assert "skipped line 2" in result.stderr
    assert "omits `prune: true`" in result.stderr


@pytest.mark.parametrize("text", ["# nothing left\n", "A=b\n"])
def test_a_crontab_without_entries_empties_its_set(tmp_path, text):
    """Its file deletes the last jobs."""
    file = imported(tmp_path, "-", *ANN, text=text)
    assert (list(file.jobs), file.job_set, file.prunes) == ([], "web1-ann", True)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("", (), "standard input is empty"),
        (" \n", ANN, "standard input is empty"),
        ("5 4 * * * alice /opt/report", (), "--system if each entry names its user, or else --user"),
        ("@daily root echo a\n@daily echo b", (), "'root' is a user or a command"),
        ("@daily /a", ("--host", "web1"), "whose crontab on web1"),
        ("@daily root a", ("--system",), "add --set"),
        ("@daily root a", ("--system", "--user", "ann"), "--user does not apply"),
        ("@daily /a", ("--host", "", "--user", "ann"), "invalid --host"),
        ("@daily /a", ("--user", ""), "invalid --user"),
        ("@daily /a", ("--set", "a b"), "invalid --set"),
        (CRON_JOB, ("--on", "host"), "--on applies to crontabs"),
    ],
)
def test_what_would_need_a_guess_is_refused(text, options, message):
    """No job file is printed."""
    result = run("-", *options, text=text)
    assert (result.exit_code != 0, result.stdout) == (True, "")
    assert message in result.stderr


@pytest.mark.parametrize("text", ["@daily echo a\n@daily cd /srv && make", "@daily root a\n@daily /opt/b c"])
def test_a_crontab_that_can_only_be_a_users_needs_no_option(text):
    """Its entries start with commands, or one of them has no room for a user."""
    assert run("-", text=text).exit_code == 0


def test_the_time_zone_comes_from_the_link_or_is_asked_for(tmp_path, monkeypatch):
    """A copied zone file has no name."""
    monkeypatch.delenv("TZ")
    link = tmp_path / "localtime"
    monkeypatch.setattr(crontab_origin, "LOCAL_TIME", link)
    link.write_text("TZif")
    assert "add --time-zone" in run("-", text="@daily /a").stderr
    link.unlink()
    link.symlink_to(write(tmp_path / "zoneinfo/Asia/Tokyo", "TZif"))
    assert imported(tmp_path, "-", text="@daily /a").jobs[0].time_zone == "Asia/Tokyo"


def test_kubernetes_jobs_keep_their_ids_and_utc(tmp_path):
    """Only --set moves them out of the default set, and they never prune."""
    text = CRON_JOB.replace("timeZone: Asia/Tokyo", "")
    assert run("-", text=text).stdout.startswith("jobs:")
    file = imported(tmp_path, "-", "--set", "k8s", text=text)
    assert (file.job_set, file.prunes, file.jobs[0].id, file.jobs[0].time_zone) == (
        "k8s",
        False,
        "billing-report",
        "UTC",
    )


@pytest.mark.parametrize("template", ["PGPASSWORD={} dump", "dump --password={}", "dump -p{}", "dump https://x/{}"])
def test_an_id_quotes_no_secret(template):
    """Lines that differ only in one get a number."""
    scripts = [template.format(secret) for secret in ("hunter2", "swordfish")]
    assert names.job_ids("web1-ann", scripts) == ["web1-ann-dump", "web1-ann-dump-2"]


def test_swapping_two_blocks_of_variables_swaps_no_ids(tmp_path):
    """A history and a pause belong to an id."""
    blocks = [f"DB={name}\n@daily /opt/dump\n" for name in ("orders", "users")]
    for text in ("".join(blocks), "".join(reversed(blocks))):
        found = {job.id: dict(job.environment)["DB"] for job in convert(tmp_path, text, *ANN)[0]}
        assert found == {"web1-ann-dump": "orders", "web1-ann-dump-2": "users"}
