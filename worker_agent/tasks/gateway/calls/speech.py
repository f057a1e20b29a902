"""Work out how much of what was sent a caller has heard. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

NO_TURN = 0
_BETWEEN_SENTENCES = re.compile(r"(?<=[.!?])\s+")


@dataclass
class Utterance:
    """A text that was sent to be spoken."""

    position: int
    """The thread position of the text's turn, or NO_TURN for the gateway's own phrases, which are not stored."""
    message_id: str = ""
    text: str = ""


def count_heard(sent: Sequence[Utterance], reported: str) -> int | None:
    """Return how many letters and digits of `sent` were heard, or None if `reported` is no part of it.

    Twilio reports the text up to the interruption. That may begin at a later sentence, and differ in case, spaces and
    punctuation. If it occurs twice, the first counts: it is better to repeat something than to assume that it is known.
    """
    wanted = _letters(reported)
    start = _letters("".join(each.text for each in sent)).find(wanted)
    return None if start < 0 else start + len(wanted)


def cut_turns(sent: Sequence[Utterance], heard_letters: int) -> dict[int, str]:
    """Return what was heard of each turn that was not heard in full, by its position."""
    cut = set()
    texts: dict[int, list[str]] = {}
    for utterance in sent:
        heard = _beginning(utterance.text, heard_letters)
        heard_letters -= len(_letters(heard))
        texts.setdefault(utterance.position, []).append(heard.strip())
        if heard != utterance.text:
            cut.add(utterance.position)
    return {position: " ".join(filter(None, texts[position])) for position in sorted(cut - {NO_TURN})}


def count_letters(sent: Sequence[Utterance]) -> int:
    """Return how many letters and digits were sent."""
    return sum(len(_letters(each.text)) for each in sent)


def unheard_sentences(sent: Sequence[Utterance], heard_letters: int) -> str:
    """Return the text from the first sentence that was not heard to its end."""
    sentences = [sentence for each in sent for sentence in _BETWEEN_SENTENCES.split(each.text)]
    for index, sentence in enumerate(sentences):
        heard_letters -= len(_letters(sentence))
        if heard_letters < 0:
            return " ".join(sentences[index:])
    return ""


def text_of_turn(sent: Sequence[Utterance], position: int) -> str:
    """Return all that was sent of a turn."""
    return " ".join(each.text.strip() for each in sent if each.position == position)


def _letters(text: str) -> str:
    # The lower case of "İ" has two characters, and the counts must stay those of the text.
    return "".join(character.lower()[0] for character in text if character.isalnum())


def _beginning(text: str, letters: int) -> str:
    """Return the longest prefix of `text` that has at most `letters` letters and digits."""
    for index, character in enumerate(text):
        if character.isalnum():
            if not letters:
                return text[:index]
            letters -= 1
    return text
