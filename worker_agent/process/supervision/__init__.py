"""Check the calls of tasks' programs, and limit and stop those of a workspace. See tools/docs/secure/confinement.md."""
