"""The course of events. Each phase ends with an event, such as an answer for everybody, and not after a time."""

from __future__ import annotations

import asyncio
import time
import traceback
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import aiohttp
from playwright.async_api import Browser, async_playwright

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.model.errors import CoordinatorError
from tests.integration.coordinator.apps.deployments.fleet import Host
from tests.integration.together import checks
from tests.integration.together.diary import Diary, Term
from tests.integration.together.monitor import LOSS_RULES, Monitor
from tests.integration.together.network import PUBLIC_NAME
from tests.integration.together.people import PATIENCE_S, InBrowser, OnPhone, OnTelegram, Person
from tests.integration.together.site import FIRST_RELEASE, POOL, Site
from tests.integration.year.provider import tool_request
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S
from tools.dev.telephone import Network

SECOND_RELEASE = "Bea"
CROWD = 8
"""With the regulars, these ask for more than the slots of three machines."""
QUIET_PAUSE_S = 10.0
SHRINK_S = PoolScalingSettings(POOL).scale_in_cooldown_s + 3 * WAIT_S


def run(directory: Path, consul: Path, haproxy: Path, chromium: Path) -> None:
    """Run the campaign in the namespace of `run_on_hosts`, and fail with all its findings."""
    diary = Diary()
    diary.begin("setup")
    site = Site(directory, consul=consul)
    # For the stand-in of Telegram.
    https = urllib.request.HTTPSHandler(context=site.public_name.trust)
    urllib.request.install_opener(urllib.request.build_opener(https, urllib.request.ProxyHandler({})))
    monitor = Monitor(site, diary)
    with site.running(haproxy), monitor.watching():
        asyncio.run(_run_with_people(site, diary, monitor, chromium=chromium))
    assert not diary.findings, "\n".join(["", *diary.findings])


async def _run_with_people(site: Site, diary: Diary, monitor: Monitor, *, chromium: Path) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(4 * CROWD))  # Everybody may be blocked at once.
    trust_option = f"--ignore-certificate-errors-spki-list={site.public_name.key_hash}"
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=chromium, args=[trust_option]) as browser,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=site.public_name.trust)) as http,
    ):
        network = Network(http, PUBLIC_NAME, scheme="https")
        await Campaign(site, diary, monitor, browser=browser, network=network).run()


class Campaign:
    """The operator, and who talks when."""

    _lost_host: Host

    def __init__(self, site: Site, diary: Diary, monitor: Monitor, *, browser: Browser, network: Network) -> None:
        self._site = site
        self._diary = diary
        self._monitor = monitor
        self._regulars: list[Person] = [
            InBrowser(site, diary, "ann", browser=browser),
            OnTelegram(site, diary, "ann", address=1),
            OnPhone(site, diary, "ann", number="+15553000001", network=network),
        ]
        self._crowd: list[Person] = [
            InBrowser(site, diary, "bob", browser=browser),
            OnPhone(site, diary, "cy", number="+15553000002", network=network),
            *(OnTelegram(site, diary, f"user{number}", address=10 + number) for number in range(CROWD - 2)),
        ]
        self._hesitant: list[InBrowser | OnTelegram] = [
            InBrowser(site, diary, "di", browser=browser),
            OnTelegram(site, diary, "ed", address=2),
        ]
        """These are asked for an approval at the start, and answer much later."""
        self._people = [*self._regulars, *self._crowd, *self._hesitant]
        self._talking: dict[Person, asyncio.Task[None]] = {}
        self._leaving: set[Person] = set()
        self._pause_s = QUIET_PAUSE_S

    async def run(self) -> None:
        """Go through all phases, even if one fails."""
        self._diary.terms.append(Term(FIRST_RELEASE, time.monotonic()))
        self._diary.begin("sign_up")
        await asyncio.gather(*(each.sign_up() for each in self._people))
        at_peak = (self.deploy, self.back_up, self.lose_machine, self.roll_back, self.restore_machine)
        for phase in (self.quiet, self.rise, *at_peak, self.fall, self.settle, self.recover):
            self._diary.begin(phase.__name__)
            try:
                await phase()
            except Exception:
                self._diary.find(traceback.format_exc())
        self._report_waits()

    # The phases

    async def quiet(self) -> None:
        """One user talks on three channels, and two others are asked for an approval."""
        self._start_talking(self._regulars)
        for person in self._hesitant:
            await person.write(tool_request("schedule_job", instructions="Water the plants.", in_minutes=600))
            await person.await_question()
        await self._await_answers()
        await self._check_status()

    async def rise(self) -> None:
        """The load rises, until an instance that the autoscaler has started answers."""
        self._pause_s = 0
        self._start_talking(self._crowd)
        await self._await_turn_on_instance()
        await self._await_answers()
        await self._check_consul()

    async def deploy(self) -> None:
        """A new release takes over at the peak, and continues a turn that has waited for its approval."""
        self._site.name_assistant(SECOND_RELEASE)
        await self._deploy(SECOND_RELEASE)
        await asyncio.gather(self._approve(self._hesitant[0]), self._await_turn_on_instance(), self._await_answers())
        await self._check_status()

    async def back_up(self) -> None:
        """A scheduled backup is taken at the peak, and can be read with its key."""
        site = self._site
        earlier = set(site.backups.glob("*.backup"))
        await asyncio.to_thread(site.apply, "[backup]\ninterval_s = 20\n")
        await self._until("there is another backup", lambda: set(site.backups.glob("*.backup")) - earlier)
        await asyncio.to_thread(site.apply, "[backup]\ninterval_s = 86400\n")
        newest = max(site.backups.glob("*.backup"))
        await asyncio.to_thread(site.clusterctl, "backup", "verify", newest, "--identity", site.backup_key)

    async def lose_machine(self) -> None:
        """The leader's machine loses power, with its instances."""
        site = self._site
        self._lost_host = await asyncio.to_thread(lambda: site.leader)
        self._diary.is_machine_lost = True
        self._diary.is_failing_over = True
        self._diary.note(f"cutting the power of {self._lost_host.host}")
        await asyncio.to_thread(site.cut_power, self._lost_host)
        await self._await_answers()
        self._diary.is_failing_over = False

    async def roll_back(self) -> None:
        """The first release takes over again, without that machine, and continues the other turn that has waited."""
        await self._deploy(FIRST_RELEASE, verb="releases rollback")
        await asyncio.gather(self._approve(self._hesitant[1]), self._await_turn_on_instance(), self._await_answers())
        await self._until("Slack is told", lambda: "masters_unavailable" in str(self._site.slack.received))

    async def restore_machine(self) -> None:
        """The machine returns with the second release on its disk, and answers with the first."""
        site = self._site
        host = self._lost_host
        await asyncio.to_thread(site.restore_power, host)
        await self._await_turn("the machine that has returned", lambda instance_id: instance_id == host.worker_id)
        await asyncio.to_thread(site.wait_replicated)
        await self._until("its alerts end", lambda: not LOSS_RULES & self._alert_rules())
        self._diary.is_machine_lost = False

    async def fall(self) -> None:
        """The crowd leaves, and the pool shrinks to the three machines while the others talk on."""
        self._pause_s = QUIET_PAUSE_S
        await self._stop_talking(self._crowd)
        await self._until("no instance is left", lambda: not self._site.client.instances.list().instances, SHRINK_S)
        await self._await_answers()
        await self._check_consul()
        await self._check_status()

    async def settle(self) -> None:
        """Everybody leaves. What the cluster has stored and charged agrees with what they and the providers saw."""
        site = self._site
        diary = self._diary
        await self._stop_talking(self._regulars)
        by_user = defaultdict(list)
        for person in self._people:
            by_user[person.user].append(person)
        # Each user writes once more, so that one prompt has the facts of all their conversations.
        last_to_write = [each[0] for each in by_user.values() if not each[0].has_given_up]
        await asyncio.gather(*(each.exchange("Goodbye.") for each in last_to_write))
        await asyncio.gather(*(each.leave() for each in self._people))
        await self._until("all calls are settled", lambda: not site.client.quotas.usage().open_reservations)

        for person in self._people:
            checks.check_thread(site, diary, person)
        for conversations in by_user.values():
            checks.check_bill(site, diary, conversations)
        for person in last_to_write:
            checks.check_notes(site, diary, by_user[person.user], last=person)
        checks.check_notifications(site, diary)

    async def recover(self) -> None:
        """The backup from the peak can be loaded into an empty cluster."""
        site = self._site
        target = site.root / "recovered"
        command: list[str | Path] = [
            "restore",
            "cluster",
            site.backups,
            target,
            "--identity",
            site.backup_key,
            "--trust",
        ]
        self._diary.note(await asyncio.to_thread(site.clusterctl, *command))

    # The people

    def _start_talking(self, people: Sequence[Person]) -> None:
        for person in people:
            self._talking[person] = asyncio.create_task(self._talk(person))

    async def _talk(self, person: Person) -> None:
        try:
            while person not in self._leaving and not person.has_given_up:
                await person.chat()
                await asyncio.sleep(self._pause_s)
        except Exception as error:
            self._diary.find(f"{person.mark} has failed with {error!r}")
            person.has_given_up = True

    async def _stop_talking(self, people: Sequence[Person]) -> None:
        self._leaving.update(people)
        await asyncio.gather(*(self._talking.pop(each) for each in people))

    async def _await_answers(self) -> None:
        """Wait until everybody who talks has the answer to a message that they send from now on."""
        sent = {person: len(person.messages) for person in self._talking}

        def are_answered() -> bool:
            return all(person.has_given_up or len(person.answers) > count for person, count in sent.items())

        await self._until("everybody has an answer", are_answered, 2 * PATIENCE_S)

    async def _approve(self, person: InBrowser | OnTelegram) -> None:
        approved_s = time.monotonic()
        await person.approve()
        await person.await_answer(since_s=approved_s)
        schedules = await asyncio.to_thread(self._site.client.schedules.list, user=person.user)
        jobs = [each for each in schedules if each.task == "run_job"]
        self._diary.expect(f"the jobs of {person.user}", found=len(jobs), expected=1)

    def _report_waits(self) -> None:
        waits_s: dict[str, dict[str, float]] = defaultdict(dict)
        for person in self._people:
            for answer in person.answers:
                longest_s = waits_s[answer.phase]
                longest_s[person.thread] = max(longest_s.get(person.thread, 0), round(answer.waited_s))
        self._diary.note(f"{sum(len(each.answers) for each in self._people)} answers")
        for phase, longest_s in waits_s.items():
            self._diary.note(f"the slowest whole answers of {phase}, in seconds: {longest_s}")

    # The operator

    async def _deploy(self, release: str, *, verb: str = "deploy") -> None:
        previous = self._diary.terms[-1]
        self._diary.terms.append(Term(release, time.monotonic()))
        self._diary.note(await asyncio.to_thread(self._site.deploy, verb=verb))
        previous.ended_s = time.monotonic()

    async def _await_turn_on_instance(self) -> None:
        await self._await_turn("an autoscaled instance", lambda instance_id: instance_id.startswith(f"{POOL}-"))

    async def _await_turn(self, where: str, is_there: Callable[[str], bool]) -> None:
        """Wait until a turn that is sent from now on has succeeded there. Its sender checks the release."""
        since_ms = time.time_ns() // 1_000_000

        def has_answered() -> bool:
            turns = self._site.client.tasks.list(name="chat", states=["succeeded"], since_ms=since_ms).tasks
            return any(is_there(turn.attempts[-1].instance_id) for turn in turns)

        await self._until(f"{where} has answered", has_answered, 3 * WAIT_S)

    async def _check_status(self) -> None:
        self._diary.expect("the status' problems", found=await asyncio.to_thread(self._monitor.problems), expected=[])

    async def _check_consul(self) -> None:
        """Exactly the daemons that run must pass Consul's checks. One that was lost stays listed for an hour."""
        site = self._site

        def has_all(service: str, daemon_ids: Iterable[str]) -> bool:
            return site.passing_in_consul(service) == set(daemon_ids)

        await self._until("Consul has the masters", lambda: has_all("coordinator", (h.master_id for h in site.hosts)))
        await self._until("Consul has the workers", lambda: has_all("worker-agent", site.instances("serving", POOL)))

    def _alert_rules(self) -> set[str]:
        return {view.alert.rule for view in self._site.client.alerts.list().alerts}

    async def _until(self, what: str, condition: Callable[[], object], timeout_s: float = PATIENCE_S) -> None:
        """Poll at a rate that takes no CPU time from the cluster. If the time runs out, that is a finding."""
        deadline_s = time.monotonic() + timeout_s
        while time.monotonic() < deadline_s:
            with suppress(CoordinatorError):
                if await asyncio.to_thread(condition):
                    self._diary.note(what)
                    return
            await asyncio.sleep(1)
        status = await asyncio.to_thread(run_clusterctl, "--config", self._site.first.config, "status")
        self._diary.find(f"timed out until {what}:\n{status.stdout}")
