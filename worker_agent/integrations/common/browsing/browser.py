"""Run a browser tool's call as steps, and ask for each missing permission between two of them.

A step that needs a permission has returned its tab, so the task waits like any other, and goes on at any worker.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict
from typing import Any

from coordinator.common.model.errors import ConfigError
from coordinator.common.model.extras import requires_extra
from worker_agent.errors import OutcomeUnknown, StepTimeout
from worker_agent.integrations.common import steps
from worker_agent.integrations.common.browsing.actions import Action, Click, Open, Outcome, Read, Type
from worker_agent.integrations.common.browsing.permissions import obtain, profile_store
from worker_agent.runtime.browser.sites import site_of, with_scheme
from worker_agent.sdk.context import Context
from worker_agent.sdk.steps import Step

STEP_TIMEOUT_S = 120.0
"""The timeout of one browser action. Without it, a page whose script never ends would block Playwright for ever."""
PERMISSIONS_MAX = 8
"""The most permissions that one tool call asks for. Each redirect may need another."""

UNAVAILABLE = "The browser is not available here. Whoever runs this assistant can find the reason in its log."
FAILED = "The page did not respond. You can try again."
CUT_OFF = (
    "The browser was interrupted, so this may or may not have taken effect. "
    "Do not repeat it before you have checked on the site."
)


class AgentBrowser:
    """Runs one call of a browser tool. Every method returns text for the model, also after a refusal or a failure.

    Args:
        place: Identifies the call in every attempt.
        trusted_sites: The sites that may be opened without the user's permission.
    """

    def __init__(self, ctx: Context, *, place: object, trusted_sites: Collection[str]) -> None:
        self._ctx = ctx
        self._place = place
        self._trusted_sites = trusted_sites

    async def open(self, address: str) -> str:
        """Open a URL, or a host name with a path."""
        url = with_scheme(address.strip())
        if not site_of(url):
            return "That is not a web address. Give a whole http:// or https:// URL."
        return await self.run(Open(url))

    async def run(self, action: Action) -> str:
        """Perform an action, and follow the page to wherever the user allows."""
        reports: list[str] = []
        for _ in range(PERMISSIONS_MAX):
            outcome = await self._step(action)
            reports.append(outcome.report)
            if not outcome.needed:
                return _join(reports, outcome.page)
            # If the user never answers, the question is all that the history keeps of this call.
            reason = _reason_for_asking(action) if outcome.stopped_url else ""
            if not await obtain(self._ctx, outcome.site, outcome.needed, reason=reason):
                return _join([*reports, self._refusal(outcome)], outcome.page)
            if outcome.is_form_stopped:
                reports.append(f"A form for {outcome.site} was not sent. That site is allowed now, so send it again.")
                action = Read()
            elif outcome.stopped_url:
                action = Open(outcome.stopped_url)
        return _join([*reports, "The page leads through too many sites, so it was not opened."], "")

    async def forget(self, address: str) -> str:
        """Delete a site's logins and permissions."""
        site = site_of(with_scheme(address.strip()))
        if not site:
            return 'That is not a site. Give a host name, such as "example.com".'
        store = profile_store(self._ctx)

        async def forget() -> str:
            was_known = await store.update(lambda profile: profile.forget(site))
            if was_known:
                return f"This browser is signed out of {site}, and has forgotten what the user allowed there."
            used_sites = (await store.read()).sites_for_acting()
            return f"Nothing is kept for that site. You may click and type on: {', '.join(used_sites) or 'no site'}."

        return str(await steps.run_step(self._ctx, "browser: forget", forget, place=self._place, role="tool"))

    async def _step(self, action: Action) -> Outcome:
        has_effect = isinstance(action, Click | Type)
        failure = Outcome(CUT_OFF if has_effect else FAILED)
        name = f"browser: {type(action).__name__.lower()}"
        step = Step(name, timeout_s=STEP_TIMEOUT_S, at_most_once=has_effect)

        async def perform() -> dict[str, Any]:
            try:
                return asdict(await self._perform(action) or failure)
            except ConfigError as error:
                self._ctx.log.error("%s", error)
                return asdict(Outcome(UNAVAILABLE))

        try:
            return Outcome(**await steps.run_step(self._ctx, step, perform, place=self._place, role="tool"))
        except OutcomeUnknown, StepTimeout:
            return failure

    async def _perform(self, action: Action) -> Outcome | None:
        """Perform an action and return its outcome, or None if the browser or the page failed. Raises ConfigError."""
        with requires_extra("browser", "an agent's browser"):
            from playwright.async_api import Error

            from worker_agent.integrations.common.browsing.visit import perform
        try:
            return await perform(self._ctx, action, trusted_sites=self._trusted_sites)
        except (Error, RecursionError) as error:  # A page can nest its elements without a limit.
            # The further lines of Playwright's message can quote what was typed.
            self._ctx.log.warning("the browser has failed: %s", str(error).partition("\n")[0])
            return None

    def _refusal(self, outcome: Outcome) -> str:
        if outcome.needed == "act":
            words = f"The user has not allowed you to click or type on {outcome.site}, so that was not done."
        elif outcome.stopped_url:
            words = f"The page leads to {outcome.site}, which the user has not allowed, so that was not opened."
        else:
            words = f"The user has not allowed you to open {outcome.site}, so it was not opened."
        if not self._ctx.thread:
            words += " They cannot be asked in this task, but can allow it in a chat."
        return f"{words} Tell them so, and do not look for a way around it."


def _reason_for_asking(action: Action) -> str:
    if isinstance(action, Click | Type):
        return "I have used the page, and it now leads to another site."
    return "The page leads to another site."


def _join(reports: list[str], page: str) -> str:
    report = " ".join(filter(None, reports))
    return f"{report}\n\n{page}".strip()
