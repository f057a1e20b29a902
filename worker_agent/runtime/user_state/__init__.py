"""The machinery behind `ctx.state`. Start with ../../sdk/state.py, which has the invariants.

values.py      reads and changes the keys that hold a value
logs.py        does so for logs, and combines their committed entries with the task's own changes
log_pages.py   reads committed entries so that a replay gets the same ones
"""
