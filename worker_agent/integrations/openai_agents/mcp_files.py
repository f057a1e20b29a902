"""Keep the bytes of an MCP server's files out of the text that the model reads. No I/O.

The SDK converts texts and images. Any other block becomes its JSON, in which a file is base64.
"""

from __future__ import annotations

from typing import Any

from worker_agent.common.conversation.files import PDF_TYPE, InlineFile, inline_file, pdf_filename
from worker_agent.runtime.llm.conversion import IMAGE_TYPES


def restore_files(result: Any, output: Any) -> None:
    """Correct, in place, the `output` that the SDK has made of a server's `CallToolResult`."""
    if isinstance(output, str):  # It is the result's structured content.
        return
    items = output if isinstance(output, list) else [output]
    for block, item in zip(result.content, items, strict=False):
        file = inline_file(block.model_dump(mode="json", by_alias=True))
        if file and item["type"] == "text":
            item.clear()
            item.update(output_item(file))


def output_item(file: InlineFile) -> dict[str, str]:
    """Return an image or a PDF as an item of a tool's output, and any other file as its mark."""
    url = f"data:{file.media_type};base64,{file.data}"
    if file.media_type in IMAGE_TYPES:
        return {"type": "image", "image_url": url}
    if file.media_type == PDF_TYPE:
        return {"type": "file", "file_data": url, "filename": pdf_filename(file.name or "document")}
    return {"type": "text", "text": file.mark}
