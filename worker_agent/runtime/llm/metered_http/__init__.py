"""Meter the HTTP requests of model calls, whichever client sends them. `Exchange` is the entry point.

| Module | Purpose |
| --- | --- |
| `intercept` | Wraps the HTTP libraries, so that every client's model calls become an `Exchange` |
| `exchange`, `charge`, `relay` | One request: sending it again in an outage, its reservation, and its stream |
| `receiver`, `framing`, `ending` | Reading a response, and deciding whether it is whole |
| `stream_usage` | Asking for a stream's usage on the caller's behalf, and hiding it |
| `closing` | Keeping a closed client's connections while a stopped call is read |
| `merging` | Joining the text events that have arrived in one tick |
| `recording` | Replies inside a step that did not finish, for the next attempt |
| `libraries`, `requests_adapter` | The differences between the HTTP libraries |
"""
