"""The calendar of the year. It runs in a process of its own, whose clock jumps with those of the daemons.

Each step is four weeks. At noon some users chat, and the operator pays a visit. The clock then jumps to the next
step. Every other time it stops on the next morning, when the assistant's loops look back at the day.
"""

from __future__ import annotations

import copy
import itertools
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.integration.year import growth
from tests.integration.year.operations import Operator
from tests.integration.year.site import Site, prepared_site
from tests.integration.year.users import Conversations, User, for_each
from tests.support.files import read_files
from tests.support.waiting import wait_until

USERS = int(os.environ.get("YEAR_USERS") or 200)
STEPS = int(os.environ.get("YEAR_STEPS") or 14)
STEP = timedelta(days=28)
NIGHT = timedelta(hours=18)
YEAR = timedelta(days=365)

# Both restart every daemon. They come early, so that a leak in a process has most of the year to show.
UPGRADE_STEP = 1
RESTORE_STEP = 2
DEPLOY_STEPS = (4, 10)
ERASE_STEPS = (1, 7, 11)

ACTIVE_SHARE = 0.07
"""Of the users, how many write in one step. They take turns."""
DAILY_REMINDER_EVERY = 25
HEAVY_MESSAGES = 4
"""The long messages of the heavy user in each step."""


class Year:
    """The users and the operator of one site."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._operator = Operator(site)
        self._talk = Conversations(site)
        self._random = random.Random(0)
        self._addresses = itertools.count(1_000)
        self._users = [self._new_user(f"user-{number}") for number in range(USERS)]
        self._turns = itertools.cycle(range(1, USERS))
        self._erased: list[User] = []
        self._samples: list[growth.Sample] = []
        self._started_s = time.monotonic()

    @property
    def _heavy_user(self) -> User:
        return self._users[0]

    def run(self, previous_release: Path) -> None:
        """Live through the year, beginning on the previous release, and check the result."""
        first_noon = (datetime.now(UTC) + timedelta(days=1)).replace(hour=12, minute=1, second=0)
        self._operator.install(previous_release)
        self._site.jump_to(first_noon)
        for_each(self._users, self._talk.sign_up)
        for_each(self._users[1::DAILY_REMINDER_EVERY], self._talk.ask_for_daily_reminder)
        self._report(f"{USERS} users have signed up")
        for step in range(STEPS):
            noon = first_noon + step * STEP
            self._spend_day(step)
            if step % 2 == 0:  # Each jump costs the masters a catch-up of every cron job.
                self._jump_to(noon + NIGHT)
            self._jump_to(noon + STEP)
            self._samples.append(growth.measure(self._site))
            self._report(f"step {step} has ended")
        self._check_end()

    def _spend_day(self, step: int) -> None:
        if step == UPGRADE_STEP:
            self._chat_during(self._operator.upgrade)
        elif step in DEPLOY_STEPS:
            self._chat_during(self._operator.deploy)
        else:
            self._chat()
        if step in ERASE_STEPS:
            self._replace_user()
        if step == RESTORE_STEP:
            self._lose_and_restore()
        self._operator.check_forgotten_token()
        self._operator.renew_token_if_told()
        self._operator.renew_certificate_if_told()
        self._settle()

    def _chat(self) -> None:
        count = max(2, round(ACTIVE_SHARE * USERS))
        active = [self._users[index] for index in itertools.islice(self._turns, count)]

        def chat(user: User) -> None:
            if user is self._heavy_user:
                for _ in range(HEAVY_MESSAGES):
                    self._talk.chat_at_length(user)
            else:
                self._talk.chat(user)
                self._talk.chat(user)

        for_each([self._heavy_user, *active], chat)

    def _chat_during(self, operation: Callable[[], None]) -> None:
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(operation)
            self._chat()
            while not running.done():
                self._talk.chat(self._users[1])
            running.result()

    def _jump_to(self, when: datetime) -> None:
        self._site.jump_to(when)
        for_each(self._users, self._talk.expect_reminders)
        self._settle(has_jumped=True)

    def _settle(self, *, has_jumped: bool = False) -> None:
        # Until the clock jumps, the deletion of a link code still has ten minutes to wait.
        self._operator.wait_until_idle(allows_delayed=not has_jumped)
        for user in [*self._users, *self._erased]:
            self._talk.expect_silence(user)
        assert not self._site.model.refusals
        self._site.model.requests.clear()

    def _new_user(self, user_id: str) -> User:
        return User(id=user_id, address=next(self._addresses), mark=f"{user_id}-{self._random.getrandbits(32):08x}")

    def _replace_user(self) -> None:
        """Erase a user who has notes and a reminder. A new person then gets the same id."""
        index = self._random.randrange(2, USERS)
        leaving = self._users[index]
        self._talk.tell_fact(leaving)
        self._talk.ask_for_reminder(leaving)
        self._operator.erase(leaving.id)
        self._expect_no_trace(leaving)
        self._erased.append(leaving)
        self._users[index] = self._new_user(leaving.id)
        self._talk.sign_up(self._users[index])
        self._talk.check_plans(self._users[index])

    def _expect_no_trace(self, user: User) -> None:
        def has_trace() -> bool:
            files = read_files(self._site.cluster.directory)
            return any(user.mark.encode() in content for content in files.values())

        # The shard that has routed the messages may just have moved. Its old copy is deleted after a delay.
        wait_until(lambda: not has_trace(), f"no file has words of {user.id}")

    def _lose_and_restore(self) -> None:
        """Lose every disk. All that was said before the backup comes back, and nothing that was said after it."""
        self._settle()
        backup = self._operator.back_up()
        before = copy.deepcopy(self._users[1])
        self._talk.ask_for_reminder(self._users[1])
        self._operator.lose_all_disks()
        self._users[1] = before
        self._operator.restore(backup)
        self._operator.resume()
        for_each([user for user in self._users if user.messages], self._talk.check_transcript)
        self._talk.check_plans(self._users[1])

    def _check_scheduled_backup(self) -> None:
        """Copy the heavy user out of a backup that the leader has taken since the last jump."""
        self._operator.wait_for_scheduled_backup(since=datetime.now(UTC) - NIGHT)
        self._operator.restore_user(self._heavy_user.id, to="copy")
        self._talk.check_transcript(self._heavy_user, stored_as="copy")
        self._operator.erase("copy")

    def _check_end(self) -> None:
        self._report(f"growth by quarter:\n{growth.format_table(self._samples)}")
        self._check_scheduled_backup()
        for_each([user for user in self._users if user.reminders], self._talk.check_plans)
        for_each(self._users, self._talk.check_transcript)
        self._settle()
        self._operator.wait_for_clean_status()

        summaries = self._site.provider.summaries[self._heavy_user.mark]
        self._report(
            f"{sum(len(user.messages) for user in self._users)} messages, {len(self._erased)} erasures, "
            f"{self._site.provider.loop_calls} model calls by loops, {summaries} summaries, "
            f"at most {self._talk.prompt_tokens_max} tokens in a prompt, {self._operator.token_renewals} new tokens, "
            f"{self._operator.certificate_renewals} new certificates for the operator"
        )
        if STEPS * STEP < YEAR:  # A shorter run is for work on the campaign itself.
            return
        assert summaries
        assert self._site.provider.loop_calls
        assert self._operator.token_renewals
        assert self._operator.certificate_renewals
        excess = growth.find_excess(self._samples, users=USERS)
        assert not excess, "\n".join(excess)

    def _report(self, text: str) -> None:
        sys.stdout.write(f"{time.monotonic() - self._started_s:4.0f} s, {datetime.now(UTC):%Y-%m-%d}: {text}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with prepared_site(Path(sys.argv[1])) as prepared:
        Year(prepared).run(previous_release=Path(sys.argv[2]))
