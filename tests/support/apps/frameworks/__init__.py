"""One app for the tests of all agent frameworks. Each module of this package adds its tasks, under its own prefix."""

from worker_agent import App

app = App()
