"""A request in the frame of Open WebUI's default prompts, with words of our own."""

from typing import Any

TITLE_PROMPT = """### Task:
Name this chat.
### Guidelines:
- Be brief.
### Output:
A JSON object.
### Chat History:
<chat_history>
USER: hi
ASSISTANT: Hello
</chat_history>"""
TITLE_REQUEST: Any = {"role": "user", "content": TITLE_PROMPT}
