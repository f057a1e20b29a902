"""Write, read and delete the threads of a tenant. Pure. coordinator/apps/threads/model.py lists the rows.

1. An event shares the write of what it reports: the acceptance of a turn, a step, a wait, or the turn's end. So a
   replay never repeats one, and none is lost with a cancelled or failed turn.
2. Events never change, except that a message gets its guard's verdict. Each has a row of its own, so no turn's cost
   depends on the length of the thread.
3. The assistant's text comes only from the turn's draft (../drafts.py), and from the string that it returns.
4. If a task declares that it delivers a thread, the write that stores an event for the user also accepts that task.
5. Nothing is deleted from a thread. Rewinds and summaries are events that say which earlier ones they cover.
6. Of an answer to an approval and a later message, the first to reach the owner wins.
7. If a task has a guard, no other task reads its message before that has passed it (refusals.py).
"""
