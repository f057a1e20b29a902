"""Any reply can be divided into messages that a provider accepts."""

from hypothesis import given
from hypothesis import strategies as st

from worker_agent.channels.formatting.parsing import to_html
from worker_agent.channels.formatting.rendering import split_source, to_plain, to_spans
from worker_agent.channels.formatting.styled import split, utf16_length

PIECES = ["*", "**", "_", "~~", "`", "\n```\n", "\n", "\n\n", " ", "    ", "- ", "1. ", "> ", "# ", "|", "\n|-|-|\n"]
PIECES += ["[", "](https://a.example)", "](b)", "![", "<", "\\", "\r", "😀", "word", "word"]


@given(st.lists(st.sampled_from(PIECES), max_size=60).map("".join), st.integers(20, 80))
def test_parts_fit_and_keep_every_word(source: str, chars_max: int) -> None:
    """No part is empty or too long, and every span lies within its part."""
    to_html(source)
    for whole in (to_spans(source), to_plain(source)):
        parts = split(whole, chars_max)
        assert bool(parts) == bool(source.strip())
        assert "".join("".join(each.text for each in parts).split()) == "".join(whole.text.split())
        for part in parts:
            assert part.text.strip()
            assert utf16_length(part.text) <= chars_max
            assert all(0 <= each.start < each.end <= len(part.text) for each in part.spans)
    texts = split_source(source, chars_max)
    assert all(0 < utf16_length(each) <= chars_max for each in texts)
    assert "".join(texts).count("😀") >= source.count("😀")
