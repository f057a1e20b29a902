"""The agent, and one turn of a conversation with it."""

import os
from dataclasses import dataclass

from pydantic_ai import Agent, ModelHTTPError, RunContext, UsageLimitExceeded, UsageLimits
from pydantic_ai.toolsets import AbstractToolset

from worker_agent import App, Context, File, UserFacingError, find_outage
from worker_agent.channels import Phone
from worker_agent.examples import voice
from worker_agent.integrations.pydantic_ai import Durability, History, emit_text
from worker_agent.integrations.pydantic_ai.browser import browser_toolset
from worker_agent.integrations.pydantic_ai.connections import connection_toolset
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.integrations.pydantic_ai.tools import handler_toolset
from worker_agent.integrations.pydantic_ai.windows import windows_toolset

from . import agenda, attachments, mail, memory, services, spending, tools

MODEL_CALLS_MAX = 30
VOICE_TYPES = ("audio/ogg", "audio/wav", "audio/x-wav") if "PIPER_VOICE" in os.environ else ()
NOT_HEARD = "[The user has sent a voice message or another recording, which you cannot hear. Ask them to write.]"
FILE_REFUSED = "I could not read what you have attached. Please send it again in another format."
WRITTEN_STYLE = "You are in a chat. Keep your messages short. You may use Markdown."
SPOKEN_STYLE = """You are on the phone. Answer in one or two short sentences, without Markdown, lists or links.
Before you use a tool, say in a few words what you are about to do."""


@dataclass(frozen=True)
class Situation:
    """What the agent is told at the start of a turn."""

    notes: str
    is_call: bool


toolsets: list[AbstractToolset[Situation]] = [handler_toolset(tools.TOOLS, id="own")]
toolsets += [connection_toolset(each).approval_required(tools.needs_approval) for each in services.connections]
if services.has_browser:
    toolsets.append(browser_toolset())
if services.windows_users:
    toolsets.append(windows_toolset(users=services.windows_users, policy_summary=services.windows_policy))

agent = Agent(
    name="assistant",
    deps_type=Situation,
    instructions=memory.INSTRUCTIONS,
    toolsets=toolsets,
    capabilities=[ConfiguredModel(), Durability(event_stream_handler=emit_text)],
    retries=3,
)


@agent.instructions
def style(run: RunContext[Situation]) -> str:
    """Return how to speak. It is the same for a whole thread."""
    return SPOKEN_STYLE if run.deps.is_call else WRITTEN_STYLE


# State is added to the conversation whenever it changes. In the instructions, each change would empty the provider's
# cache, and whatever a stranger has got into the notes would speak with the operator's voice.
@agent.state(authority="none")
def notes(run: RunContext[Situation]) -> str | None:
    """Return IDENTITY.md and MEMORY.md."""
    return run.deps.notes or None


app = App()
if VOICE_TYPES:
    app.include(voice.app)


@app.task(pool="gpt", serial="thread", chat=True, notices={"over_budget": spending.OVER_BUDGET})
async def chat(ctx: Context, message: str) -> str:
    """Answer a message. A voice message also gets a spoken answer."""
    confirmation = await spending.obey_command(ctx, message)
    thread = ctx.thread
    if confirmation:
        # A pause must not reach a model that may be misled. But "Cancel the reminder", then "/resume", needs it.
        has_request = confirmation == spending.RESUMED and len(message.split()) > 1
        if thread is None or not has_request:
            return confirmation
        await thread.say(confirmation, is_notice=True)
    if thread is None:
        return await converse(ctx, message)
    await agenda.note_message(ctx, thread.id)
    files = await thread.attachments()
    recordings = [file for file in files if file.media_type in VOICE_TYPES]
    if not recordings:
        has_audio = any(file.media_type.startswith("audio/") for file in files)
        remarks = [NOT_HEARD] if has_audio else []
        if files:
            remarks.append(await attachments.save(ctx, thread))
        return await converse(ctx, "\n".join([message, *remarks]).strip())

    transcripts = [await ctx.call(voice.transcribe, {"audio": await thread.download(each)}) for each in recordings]
    words = "\n".join(transcripts)
    await thread.say(f"I heard: {words}", is_notice=True)
    answer = await converse(ctx, f"{message}\n{words}".strip() or "[silence]")
    if answer:
        speech = await ctx.call(voice.speak, {"text": answer})
        await thread.say("", [File(speech, "audio/wav", "answer.wav")])
    return answer


async def converse(ctx: Context, message: str) -> str:
    """Run the agent on the conversation so far. Its replies are streamed."""
    prompt = f"[Sent {await agenda.describe_time(ctx)}]\n{message}"
    if await spending.is_paused(ctx):
        prompt += f"\n{spending.STILL_PAUSED}"
    await ctx.commit()  # Every attempt must have this prompt, even if another turn now changes the time zone.
    situation = Situation(
        notes=await memory.read_notes(ctx),
        is_call=ctx.thread is not None and ctx.thread.id == Phone.name,
    )
    history = History(ctx)
    try:
        result = await agent.run(
            prompt,
            deps=situation,
            message_history=await history.load(),
            capabilities=[history],
            usage_limits=UsageLimits(request_limit=MODEL_CALLS_MAX),
        )
    except UsageLimitExceeded:
        raise UserFacingError(f"I stopped after {MODEL_CALLS_MAX} steps. Tell me if I should go on.") from None
    except ModelHTTPError as error:
        # An account without credit can get the status 400 too. The task then waits.
        is_bad_request = error.status_code in (400, 415, 422) and not find_outage(error)
        if is_bad_request and ctx.thread and await ctx.thread.attachments():
            raise UserFacingError(FILE_REFUSED) from error
        raise
    await mail.follow_gmail(ctx)
    return result.output
