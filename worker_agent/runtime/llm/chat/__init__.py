"""`ctx.llm.chat` for every provider: OpenAI-style dictionaries over `pydantic_ai.direct`.

request.py        checks what the author has asked for
references.py     keeps URLs and file ids away from the provider
fitting.py        changes a thread's conversation until the model accepts it
fallback.py       tries one model after another
merging.py        joins the text events of a stream that have arrived together
---------------   only the modules below import Pydantic AI, which takes seconds; loading.py says when
client.py         sends one request, through the meter
streams.py        reads a stream less often in a busy process
models.py         builds the library's model for an API, and its settings
conversation.py   converts the messages
private_parts.py  carries signatures and encrypted reasoning through a tool loop
"""
