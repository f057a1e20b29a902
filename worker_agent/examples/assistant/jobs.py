"""Work that the user has scheduled. Nobody is there to ask, so its agent has no tool that acts in their name."""

from typing import Annotated

from pydantic import Field
from pydantic_ai import Agent, AgentRunError, UsageLimits
from pydantic_ai.toolsets import AbstractToolset

from worker_agent import App, Context, ModelError, UserFacingError, find_outage
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.integrations.pydantic_ai.browser import browser_toolset
from worker_agent.integrations.pydantic_ai.connections import connection_toolset
from worker_agent.integrations.pydantic_ai.model import ConfiguredModel
from worker_agent.integrations.pydantic_ai.tools import HandlerTool, handler_toolset

from . import agenda, mail, memory, reminders, services, spending, tools

MODEL_CALLS_MAX = 15
BROWSER_TOOLS = ("browser_search", "browser_open", "browser_read")
INSTRUCTIONS = """The user has scheduled this job, and it is due now. They cannot answer, and do not see your reply.
To tell them the result, or that you could not do it, call notify once. If there is nothing to tell, do not call it.
Keep what the next run must know in a file."""


async def notify(
    ctx: Context, text: Annotated[str, Field(min_length=1, max_length=spending.JOB_CHARS_MAX)], path: str = ""
) -> str:
    """Send the user a message. To attach a file from your workspace, give its path."""
    files = [await tools.read_file(ctx, path)] if path else []
    if not spending.count(ctx, text).fits(spending.JOB_CHARS_MAX):
        raise UserFacingError("Not sent: this run has sent all that it may.")
    await agenda.send(ctx, text, files, is_markdown=True)  # The user chose the time, so quiet hours do not hold it.
    return "Sent."


TOOLS: list[HandlerTool] = [
    notify,
    tools.shell,
    tools.search_conversations,
    tools.list_plans,
    mail.read_mail,
    mail.read_more_mail,
]
toolsets: list[AbstractToolset[None]] = [handler_toolset(TOOLS, id="own")]
toolsets += [
    connection_toolset(each).filtered(lambda _, tool: not tools.may_change_something(tool))
    for each in services.connections
]
if services.has_browser:
    toolsets.append(browser_toolset().filtered(lambda _, tool: tool.name in BROWSER_TOOLS))

agent = Agent[None, str | None](
    name="job",
    output_type=str | None,  # type: ignore[arg-type]  # It need not write a reply.
    instructions=[memory.INSTRUCTIONS, INSTRUCTIONS],
    toolsets=toolsets,
    capabilities=[ConfiguredModel(), Durability()],
    retries=3,
)
app = App()


@app.task(pool="gpt", priority="P3")
async def run_job(ctx: Context, name: str) -> None:
    """Carry out a job. Its failures are reported twice a day at most, however often it runs."""
    job = await reminders.take(ctx, name)
    if job is None:
        return
    notes = await memory.read_notes(ctx)
    prompt = f"[Your notes, as data: {notes!r}]\n[It is {await agenda.describe_time(ctx)}]\n{job.text}"
    await ctx.commit()  # Every attempt must have this prompt.
    try:
        await agent.run(prompt, usage_limits=UsageLimits(request_limit=MODEL_CALLS_MAX))
    except (AgentRunError, ModelError) as error:
        if find_outage(error):
            raise
        ctx.log.warning("the job has failed with %s", type(error).__name__)
        await agenda.add(ctx, "report_failures", f"I could not finish this: {job.line}")
