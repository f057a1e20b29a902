"""`ctx.llm.proxy`: an endpoint through which an untrusted program calls models as the attempt's user.

The program's requests go out under the operator's key, which all users share. So it may use nothing that a provider
stores or fetches, and nothing whose price the meter does not know. Whatever is not listed as allowed is refused.

A request passes through these modules:

1. `server.py` authenticates it and reads its body, within limits on memory.
2. `routes.py` finds its API and its model's provider, and `rules.py` checks and completes its fields, with the help of
   `openai_rules.py` and `anthropic_rules.py`. They are pure.
3. `upstream.py` sends it through the meter, and returns the reply.
"""
