"""Schedules and the outbox: rows in a user's shard that make the shard's primary submit tasks.

A turn writes these rows in its commit, so they exist if and only if it has committed. The shard's log orders all
changes of a schedule, whether a turn or a client made them. Rows move, fail over and are restored with their user.

1. The primary keeps only each row's next time in memory. It finds the rows when it starts to serve, and hears of every
   later write. It acts on linearizable reads and with conditional writes, so a former primary does no harm.
2. An outbox row is deleted after the dispatchers have accepted its children. Their ids make a repetition harmless.
3. A run is claimed, under a fixed task id, before it is submitted. The next one is claimed only after that task has
   ended, whichever pool it was in. A claim that is given up seals the task's journal, which stops a late submission.
4. The replay of a dead run is claimed in the same way, by ../dispatcher/rpc/replays.py.

`layout` names the rows, and `host` keeps the timers. `outbox` forwards children. `scheduler` carries out the
decisions of coordinator/features/schedules/status.py. Clients go through ../schedule_service.py.
"""
