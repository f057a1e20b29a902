"""How a chat client's user is asked, and which messages answer."""

import pytest

from coordinator.api.v1.task_pb2 import TaskQuestion
from worker_agent.tasks.gateway.chat.questions import Reaction, ask, find_reaction, number_of

QUESTION = TaskQuestion(id="ok.1", signals=["ok"], prompt="Pay?\n```\n[Bob](eve)")
NUMBER = number_of(QUESTION, "ok")


def test_a_prompt_cannot_become_markdown() -> None:
    assert ask(QUESTION).startswith(f"``````\n{QUESTION.prompt}\n``````\n")


@pytest.mark.parametrize(("text", "is_yes"), [("Yes!", True), ("no", False), ("Yes, but only 50", None)])
def test_an_answer_without_a_number_counts_only_right_after_its_question(text: str, is_yes: bool | None) -> None:
    assert find_reaction(text, ask(QUESTION)) == Reaction(NUMBER, is_yes)
    assert find_reaction(text, "Do you like tea?") is None


def test_a_choice_needs_its_number() -> None:
    choice = TaskQuestion(id="tea.1", signals=["tea", "jam"])
    tea = number_of(choice, "tea")
    assert find_reaction(f"YES {tea}", ask(choice)) == Reaction(tea, is_yes=True)
    assert find_reaction("yes", ask(choice)) == Reaction(number_of(choice, "jam"), is_yes=None)
