"""An `AppTester` for tests that change a handler's model calls while it waits."""

from worker_agent import App
from worker_agent.testing import AppTester, StandInModel


class DeployingTester(AppTester):
    """Replays a handler after each wait, but not at its end: that check assumes that the code has stayed the same."""

    def __init__(self, app: App, *, model: StandInModel | None = None) -> None:
        super().__init__(app, replay=False, model=model)
        self._replays = True
