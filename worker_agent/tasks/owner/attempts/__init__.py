"""The owner's side of a running attempt: its lease, its writes and its requests.

Its state is a `store.live.OwnerAttempt`, which the modules here change.

A stateless instance is not trusted. Whatever it sends is checked before it is stored, and reaches only its task's user.
"""
