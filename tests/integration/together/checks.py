"""What must hold when everybody has left."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence

from genai_prices import Usage, calc_price

from tests.integration.together.diary import Diary
from tests.integration.together.model import Call
from tests.integration.together.monitor import CPU_RULES, LOSS_RULES
from tests.integration.together.people import OnPhone, Person
from tests.integration.together.site import Site
from tests.integration.year.provider import tag_of

MINUTE_USD = 0.10


def check_thread(site: Site, diary: Diary, person: Person) -> None:
    """The stored thread has each message and each answer once, as the person has seen them."""
    events = site.read_thread(person.thread, user=person.user)
    messages = [each.text for each in events if each.type == "user"]
    answers = [each.text for each in events if each.type == "assistant" and each.text.startswith("Answer")]
    diary.expect(f"the messages of {person.mark}", found=messages, expected=person.messages)
    diary.expect(f"the answers to {person.mark}", found=answers, expected=[each.text for each in person.answers])


def check_notes(site: Site, diary: Diary, conversations: Sequence[Person], *, last: Person) -> None:
    """A user's last prompt has each fact once, although several conversations have written the file at once."""
    notes = site.model.prompts[tag_of(last.mark, len(last.messages))].notes
    facts = sorted(fact for each in conversations for fact in each.facts)
    noted = sorted(line for line in notes if line.startswith("Fact "))
    diary.expect(f"the notes of {last.user}", found=noted, expected=facts)


def check_bill(site: Site, diary: Diary, conversations: Sequence[Person]) -> None:
    """A user is charged what the providers bill. Only a call that was cut off may be an estimate."""
    user = conversations[0].user
    totals = {each.model: each for each in site.client.quotas.history("model", user=user)}

    for caller in conversations:
        if isinstance(caller, OnPhone):
            # The call in which they keyed in the link code was still a stranger's.
            minutes = site.exchange.billed_minutes(caller.number) - 1
            charged_minutes = round((totals.pop("phone").cost_usd or 0) / MINUTE_USD)
            diary.note(f"{user}: billed {minutes} minutes, charged {charged_minutes}")
            if charged_minutes not in (minutes, minutes + 1):  # A minute is charged shortly before it begins.
                diary.find(f"{user} was charged {charged_minutes} minutes for a call of {minutes}")

    (charged,) = totals.values()
    calls = site.model.calls[user]
    billed_usd = sum(map(_price_usd, calls))
    diary.note(f"{user}: billed ${billed_usd:.4f} for {len(calls)} calls, charged {charged}")
    diary.expect(f"the model calls charged to {user}", found=charged.calls, expected=len(calls))
    if charged.estimated_calls > len(conversations):  # The lost machine cuts off at most one call of each.
        diary.find(f"{charged.estimated_calls} model calls of {user} were estimated")
    error_usd = abs((charged.cost_usd or 0) - billed_usd)
    if error_usd > 1e-6 + charged.estimated_calls * max(map(_price_usd, calls)):
        diary.find(f"{user} was charged ${charged.cost_usd} for model calls that cost ${billed_usd:.6f}")


def check_notifications(site: Site, diary: Diary) -> None:
    """Slack was told of no false alert, and that each alert about the lost machine has ended."""
    states_by_rule = defaultdict(list)
    for message in site.slack.received:
        title = re.match(r"\[fleet\] (?P<state>\w+): (?P<rule>\w+)", message["title"])
        assert title, message
        states_by_rule[title["rule"]].append(title["state"])
    diary.note(f"Slack has received {dict(states_by_rule)}")
    false_rules = states_by_rule.keys() - LOSS_RULES - CPU_RULES
    diary.expect("the false alerts in Slack", found=false_rules, expected=set())
    for rule in LOSS_RULES & states_by_rule.keys():
        diary.expect(f"the last word on {rule}", found=states_by_rule[rule][-1], expected="RESOLVED")


def _price_usd(call: Call) -> float:
    usage = Usage(input_tokens=call.input_tokens, output_tokens=call.output_tokens)
    return float(calc_price(usage, call.model).total_price)
