"""The machinery behind `ctx.state`. Start with ../../sdk/state.py, which has the invariants.

values.py        reads and changes the keys that hold a value
typed_values.py  converts a value to a type, and keeps the fields that the type lacks (leftovers.py)
logs.py          reads and changes logs, and combines their committed entries with the task's own changes
log_pages.py     reads committed entries so that a replay gets the same ones
"""
