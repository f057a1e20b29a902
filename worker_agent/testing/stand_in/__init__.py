"""A model provider on the loopback interface, which is as strict as the real ones and says what a script tells it to.

A request takes these steps. Only `server.py` and `model.py` do I/O.

1. Its API, in `apis/`, parses it to a `ModelRequest`, or raises the provider's `Refusal`.
2. The script supplies a `ModelReply`. A refused request uses none.
3. `answer.py` applies the token limit to it, and `cache.py` counts the cached tokens.
4. The API renders the `Answer`, and `server.py` sends it with the scripted fault.

A rule belongs here only if a provider documents it or its users report it. A false refusal is a fault too.
"""
