"""Keep the user in charge of what costs money. Any message may be a paid SMS, and any model may have been misled.

1. Whatever repeats needs an approval.
2. A turn or a job causes only a few other messages. A turn may ask for more.
3. /pause stops what the assistant does unasked. It calls no model, so it works when the budget is spent.
"""

from dataclasses import dataclass
from weakref import WeakKeyDictionary

from worker_agent import Context, UserFacingError
from worker_agent.channels import typed_text

APPROVAL_TIMEOUT_S = 2 * 86_400
MESSAGES_MAX = 5
TURN_CHARS_MAX = 1_000
"""An SMS is billed by its length. In the US, this costs $0.09, or $0.39 if it is all emoji."""
JOB_CHARS_MAX = 4_000

OVER_BUDGET = "The usage limit has been reached. It renews on {renews}. To stop reminders, jobs and alerts, send /pause"
PAUSED = "Reminders, jobs and alerts are paused. When I can answer, ask me to cancel any of them. Then send /resume"
RESUMED = "Reminders, jobs and alerts are on."
STILL_PAUSED = "[No reminder, job or alert reaches the user until they send /resume. Tell them so.]"


@dataclass
class Tally:
    """The messages that one task has caused since it began, or since the user last allowed more."""

    messages: int = 0
    chars: int = 0
    is_denied: bool = False

    def fits(self, chars_max: int) -> bool:
        """Return whether they are few and short enough."""
        return self.messages <= MESSAGES_MAX and self.chars <= chars_max


# This need not be stored: a replay has a new `ctx`, and runs the tools again.
_tallies: WeakKeyDictionary[Context, Tally] = WeakKeyDictionary()


def count(ctx: Context, text: str) -> Tally:
    """Add a message to the task's tally, and return that."""
    tally = _tallies.setdefault(ctx, Tally())
    tally.messages += 1
    tally.chars += len(text)
    return tally


async def is_approved(ctx: Context, kind: str, prompt: str) -> bool:
    """Ask the user, and return whether they have said yes."""
    signal = f"{kind}-{await ctx.uuid()}"  # A late answer must not approve the next question.
    return await ctx.wait_for(signal, senders="user", prompt=prompt, timeout_s=APPROVAL_TIMEOUT_S) is True


async def allow_message(ctx: Context, text: str) -> None:
    """Count a turn's reminder, to-do or file, and ask if it is one too many. Raises UserFacingError after a no."""
    tally = count(ctx, text)
    if tally.fits(TURN_CHARS_MAX):
        return
    prompt = f"That is a lot of reminders, to-dos or files. Go on with this, and up to {MESSAGES_MAX - 1} more?\n{text}"
    if tally.is_denied or not await is_approved(ctx, "more", prompt):
        tally.is_denied = True  # Questions cost money too.
        raise UserFacingError("Not done: the user wants no more reminders, to-dos or files for now.")
    _tallies[ctx] = Tally(messages=1, chars=len(text))


async def obey_command(ctx: Context, message: str) -> str:
    """Carry out /pause or /resume, and return the reply. Return "" for any other message."""
    # A channel joins messages that arrive together, and a mail has a signature.
    for line in reversed(typed_text(message).splitlines()):
        command = line.strip().lower().removesuffix(".")
        if command == "/pause":
            await ctx.state.put("paused", True)
            return PAUSED
        if command == "/resume":
            await ctx.state.delete("paused")
            return RESUMED
    return ""


async def is_paused(ctx: Context) -> bool:
    """Return whether the user has sent /pause. No tool can change that."""
    return bool(await ctx.state.get("paused"))
