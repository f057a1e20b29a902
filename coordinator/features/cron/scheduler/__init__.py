"""The leader's scheduler, which decides whether to launch each scheduled time."""
