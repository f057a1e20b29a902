"""What must hold when everybody has left."""

from __future__ import annotations

from collections.abc import Sequence

from genai_prices import Usage, calc_price

from coordinator.api.records import ThreadEvent
from tests.integration.together.diary import Diary
from tests.integration.together.model import Call
from tests.integration.together.people import OnPhone, Person
from tests.integration.together.site import Site
from tests.integration.year.provider import tag_of

MINUTE_USD = 0.10


def check_thread(site: Site, diary: Diary, person: Person) -> None:
    """The stored thread has each message and each answer once, as the person has seen them."""
    events: list[ThreadEvent] = []
    while True:
        after = events[-1].position if events else 0
        page = site.client.threads.read(person.thread, user=person.user, after=after).events
        if not page:
            break
        events += page
    messages = [each.text for each in events if each.type == "user"]
    answers = [each.text for each in events if each.type == "assistant" and each.text.startswith("Answer")]
    diary.expect(f"the messages of {person.mark}", found=messages, expected=person.messages)
    diary.expect(f"the answers to {person.mark}", found=answers, expected=[each.text for each in person.answers])


def check_notes(site: Site, diary: Diary, conversations: Sequence[Person]) -> None:
    """A user's last prompt has each fact once, although several conversations have written the file at once."""
    last = conversations[0]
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
    error_usd = abs((charged.cost_usd or 0) - billed_usd)
    if error_usd > 1e-6 + charged.estimated_calls * max(map(_price_usd, calls)):
        diary.find(f"{user} was charged ${charged.cost_usd} for model calls that cost ${billed_usd:.6f}")


def _price_usd(call: Call) -> float:
    usage = Usage(input_tokens=call.input_tokens, output_tokens=call.output_tokens)
    return float(calc_price(usage, call.model).total_price)
