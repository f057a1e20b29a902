"""`ctx.llm.chat` for every provider: OpenAI-style dictionaries over `pydantic_ai.direct`.

request.py        checks what the author has asked for
references.py     keeps URLs and file ids away from the provider
fallback.py       tries one model after another
---------------   only the modules below import Pydantic AI, which takes seconds; loading.py says when
client.py         sends one request, through the meter
settings.py       chooses its thinking, its limit and its format
repair.py         tells the model what is wrong with its JSON
conversation.py   converts the messages
private_parts.py  carries signatures and encrypted reasoning through a tool loop
"""
