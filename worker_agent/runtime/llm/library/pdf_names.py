"""Send a PDF's name, which is its `identifier`, to the providers that have a field for it.

Pydantic AI calls every PDF "filename.pdf" or "Document 1", so a model cannot tell which one the user means. It has no
public hook for that, and an app may create its own model. So this wraps the method with which each class converts a
file. With a release that lacks such a method, the PDF is sent without its name.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple

from pydantic_ai.messages import BinaryContent

from worker_agent.common.conversation.files import NAME_CHARS_MAX, PDF_TYPE, name_of_identifier, pdf_filename

SetName = Callable[[dict[str, Any], str], None]


class _Converter(NamedTuple):
    module: str
    class_name: str
    method: str
    set_name: SetName


def _name_for_openai(part: dict[str, Any], name: str) -> None:
    file = part.get("file", part)
    file["filename"] = pdf_filename(name)


def _name_for_anthropic(part: dict[str, Any], name: str) -> None:
    part["title"] = name


def _name_for_bedrock(part: dict[str, Any], name: str) -> None:
    # Converse takes few characters, and refuses a request with the same name twice. So the library's number stays.
    document = part["document"]
    words = re.findall(r"[A-Za-z0-9-]+", name)
    document["name"] = " ".join([*words, f"({document['name']})"])


_unwrapped = {
    _Converter("openai", "OpenAIChatModel", "_map_binary_content_item", _name_for_openai),
    _Converter("openai", "OpenAIResponsesModel", "_map_file_to_response_content", _name_for_openai),
    _Converter("anthropic", "AnthropicModel", "_map_file_to_content_block", _name_for_anthropic),
    _Converter("bedrock", "BedrockConverseModel", "_map_file_to_content_block", _name_for_bedrock),
}


def send_pdf_names() -> None:
    """Wrap the model classes that are imported by now. Importing another would take a second."""
    for converter in list(_unwrapped):
        module = sys.modules.get(f"pydantic_ai.models.{converter.module}")
        model_class = getattr(module, converter.class_name, None)
        if model_class is None:
            continue
        try:
            _unwrapped.remove(converter)
        except KeyError:  # Another thread wraps it.
            continue
        if hasattr(model_class, converter.method):
            _wrap(model_class, converter.method, converter.set_name)


def _wrap(model_class: type, method: str, set_name: SetName) -> None:
    convert = getattr(model_class, method)

    @wraps(convert)
    async def convert_with_name(*arguments: Any, **keywords: Any) -> Any:
        part = await convert(*arguments, **keywords)
        for file in arguments:
            if isinstance(file, BinaryContent) and file.media_type == PDF_TYPE:
                name = name_of_identifier(file.identifier)
                if name:
                    set_name(part, name[-NAME_CHARS_MAX:])
        return part

    is_static = isinstance(inspect.getattr_static(model_class, method), staticmethod)
    setattr(model_class, method, staticmethod(convert_with_name) if is_static else convert_with_name)
