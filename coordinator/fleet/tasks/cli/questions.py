"""clusterctl tasks questions and answer: list the open questions, and answer one."""

from __future__ import annotations

import click

from coordinator.api import records
from coordinator.common.console.output import join_sections
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.fleet.tasks.cli.formatting import question_text
from coordinator.fleet.tasks.client import TasksClient
from coordinator.fleet.tasks.model import LIST_TASKS_DEFAULT, QUESTIONS_LISTED_MAX
from coordinator.fleet.tasks.router import check_complete
from coordinator.fleet.tasks.waits import parse_value


@click.command(cls=Command)
@click.option("--staff", "staff_only", is_flag=True, help="Leave out those that a task's user may answer.")
@click.option("--name", default="", help="Only those of this task or pipeline.")
@click.option("--user", default="", help="Only those of this user's tasks.")
@click.option(
    "--limit",
    type=click.IntRange(1, QUESTIONS_LISTED_MAX),
    default=LIST_TASKS_DEFAULT,
    show_default=True,
    help="Maximum number of questions to list.",
)
@pass_session
def questions(session: Session, staff_only: bool, name: str, user: str, limit: int) -> None:
    """List the open questions that you may answer.

    The newest come first. If some shards do not answer, it shows the questions of the others and exits
    with status 1.

    \b
    Example:
      clusterctl tasks questions --staff
    """
    client = session.client(TasksClient)
    response = client.questions(staff_only=staff_only, name=name, user=user, limit=limit, allow_partial=True)
    session.show(response, lambda: _list_text(response))
    check_complete(response.silent_shards, "questions")


def _list_text(response: records.ListQuestionsResponse) -> str:
    sections = [question_text(each, with_task=True) for each in response.questions]
    if response.is_truncated:
        sections.append("more questions may be open; raise --limit, or use a filter")
    return join_sections(*sections) or "no open question is for you"


@click.command(cls=Command)
@click.argument("question_id", metavar="QUESTION")
@click.argument("value", metavar="JSON")
@click.option("--signal", default="", metavar="NAME", help="The choice, if the question has several signals.")
@pass_session
def answer(session: Session, question_id: str, value: str, signal: str) -> None:
    """Answer an open question, by the id that `tasks questions` or `tasks show` gives.

    The answer counts for no other question. It is refused if this one has another answer, or has timed out.

    \b
    Examples:
      clusterctl tasks answer "$question" true
      clusterctl tasks answer "$question" '"over the limit"' --signal reject
    """
    session.client(TasksClient).answer(question_id, parse_value(value), signal=signal)
    session.show({"id": question_id}, lambda: f"answered question {question_id}")
