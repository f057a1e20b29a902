"""The task journal: what a task has done, stored in its user's shard beside the state that it changes.

Invariant: a task's state changes are applied if and only if its journal has the outcome SUCCEEDED. One atomic write
holds both, and that outcome is never replaced.

1. Every write replaces the journal's head row on condition that its version is unchanged, so that version is the
   fence. It does not depend on attempt numbers, which a restore can rewind.
2. An attempt opens the journal, which fences all earlier attempts. A first attempt may instead require in its first
   write that no journal exists. An attempt that follows a suspension only replays until its first write, and
   requires in it that the journal is as it has read it.
3. The dispatcher seals the journal before it ends a task without success, and accepts any outcome that it finds. Only a
   later run, such as a replay, reopens a sealed journal.
4. A journal is collected only once the dispatchers confirm that neither its task nor that task's caller can run again.

`layout` names the rows. `store` reads, opens and seals. `writer` appends and commits for one attempt. `taken`
covers messages that one task takes from another. The rules that
match a handler's calls to entries are in worker_agent/sdk/replay/calls.py.
"""
