"""Serve a shard worker's gateway from a child process, at a lower priority.

Handshakes and refusals can take all the time of an event loop, and no rule inside that loop protects other work from
them. With a process of its own, the kernel lets the worker's loop and the handlers of P0 go first.

    callers --> port --> gateway process (child.py) --> links --> owners, in this worker and in others
                              ^
                              | protocol.py: the worker's status, webhooks, logs
                              v
                         worker (supervisor.py)

The child has no state that outlives a request, and uses the worker's certificate. The worker keeps the port open, so
new connections wait while it replaces a child that has died. The child exits as soon as the worker is gone.
"""
