"""`ctx.llm.chat` for every provider: OpenAI-style dictionaries over `pydantic_ai.direct`.

request.py        checks what the author has asked for
references.py     keeps URLs and file ids away from the provider
fallback.py       tries one model after another
---------------   only the modules below import Pydantic AI, which takes seconds; loading.py says when
client.py         sends one request, through the meter
models.py         builds the library's model for an API, and its settings
shortcuts.py      spares the libraries work that they would repeat for every request
conversation.py   converts the messages
private_parts.py  carries signatures and encrypted reasoning through a tool loop
"""
