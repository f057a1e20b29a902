"""Change the version of the app that an instance runs. The supervisor starts and stops the processes for it."""
