"""Charge, price, record and trace model calls, whichever client makes them. `Meter.call` is the entry point.

A client describes its call with the types in `call.py`, and reads the provider's usage with `counts.py`. The meter of
its attempt, which `attribution.py` finds, holds quota through `reservations.py` and prices the call with `prices.py`.
`prompts.py`, `cutoffs.py` and `spans.py` record it. `files.py` estimates what its attachments cost.
"""
