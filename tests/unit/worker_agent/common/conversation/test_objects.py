"""A tool's objects are unwrapped only to keep a file out of their text."""

from dataclasses import dataclass, field
from datetime import date
from typing import Any

import pydantic
import pytest

from worker_agent.common.conversation.files import result_text
from worker_agent.common.conversation.objects import LEFT_OUT, unwrap_files

IMAGE = {"type": "image", "base64": "AAAA" * 20, "mime_type": "image/png"}


@dataclass
class Page:
    image: Any = None
    following: Any = None
    secret: Any = field(default="key", repr=False)


class PageModel(pydantic.BaseModel):
    image: Any = None
    following: Any = None
    secret: Any = pydantic.Field(default="key", repr=False)


class Summarized(Page):
    def __str__(self):
        return "One page."


@pytest.mark.parametrize("kind", [Page, PageModel])
def test_hidden_fields_stay_hidden(kind):
    """A field with `repr=False` reaches no model, whether it lies beside a file or is one."""
    assert unwrap_files(kind(image=IMAGE)) == {"image": IMAGE, "following": None}
    assert unwrap_files(kind(secret=IMAGE)) is None


@pytest.mark.parametrize("result", ["text", None, Page, Page(5), {"type": "image"}, Summarized(IMAGE)])
def test_a_result_whose_text_has_no_file_is_left_alone(result):
    """The framework keeps making the text of such a result."""
    assert unwrap_files(result) is None


def test_an_object_beside_a_file_keeps_its_text():
    """Only the objects that show a file are unwrapped."""
    result = {"cover": Summarized("private"), "scan": Page(IMAGE)}
    text = result_text(unwrap_files(result))
    assert text.startswith('{"cover": "One page.", "scan": {"image": "[File ')


def test_a_cycle_is_cut_and_a_repeated_value_is_not():
    """Only a value inside itself is left out, and keys of any type stay."""
    page = Page()
    page.following = [page]
    assert unwrap_files(page) is None
    page.image = {date(2026, 1, 2): IMAGE}
    unwrapped = {"image": {"2026-01-02": IMAGE}, "following": [LEFT_OUT]}
    assert unwrap_files([page, page]) == [unwrapped, unwrapped]


@pytest.mark.parametrize("image", [IMAGE, None])
def test_a_very_deep_result_is_cut_only_if_it_has_a_file(image):
    """A file beyond the recursion limit does not become text."""
    page = Page(image)
    for _ in range(5_000):
        page = Page(following=page)
    unwrapped = unwrap_files(page)
    assert (unwrapped is None) == (image is None)
    assert "AAAA" not in result_text(unwrapped)
