"""Meter the HTTP requests of model calls, whichever client sends them. `Exchange` is the entry point.

| Module | Purpose |
| --- | --- |
| `intercept` | Wraps the HTTP libraries, so that every client's model calls become an `Exchange` |
| `exchange`, `charge`, `stream` | One request: sending it again in an outage, its reservation, and its stream |
| `receiver`, `framing`, `ending` | Reading a response, and deciding whether it is whole |
| `stream_usage` | Asking for a stream's usage on the caller's behalf, and hiding it |
| `closing` | Keeping a closed client's connections while a stopped call is read |
| `merging` | Merging consecutive text events of a stream, to save CPU time |
| `recording` | Storing the replies inside a step, so that a retry of the step can reuse them |
| `libraries`, `requests_adapter` | The differences between the HTTP libraries |
"""
