"""The owner of tasks: the primary of their user's shard, and the only writer of their rows.

Everything about a task is stored beside its user's state, so any change to them is one atomic write.

1. Memory holds the tasks that are queued or running. Any other task is only on disk, unless
   `queueing/placement.py` has a reason to keep it. Likewise, it holds only the users who are in use.
2. Memory may be ahead of the disk, but nobody learns of a change before it is durable. Live output is the exception.
3. An owner that loses its shard, or cannot tell whether a write happened, is discarded. The next one reads the rows.
4. The task's row stores the running attempt's random id, which fences off all other attempts. An attempt numbers
   its writes, and the row keeps the last number, so a write that is sent again applies once.
5. A task affects another user's tasks only through outbox messages, which are stored until delivered.

A *tenant* is a user, or a system key for tasks without a user (store/tenant.py). A *tick* is a group
of calls whose writes are submitted together (driver.py). A *line* is a FIFO queue of one user's serial tasks.

All modules are pure except `driver`, `host`, `jobs` and `scheduler`. README.md has a map.
"""
