"""`ctx.secrets`: the passwords and tokens of the task's user."""

from __future__ import annotations

from coordinator.apps.secrets.model import check_name
from coordinator.common.model.errors import InvalidRequest
from worker_agent.common.protocol.requests import ReadSecret, Runtime
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.unawaited import must_be_awaited


@must_be_awaited("ctx.secrets")
class Secrets:
    """The secrets of the task's user. `clusterctl secrets set` stores them."""

    def __init__(self, user: str, runtime: Runtime, replay: Replay) -> None:
        if not user:
            raise InvalidRequest("ctx.secrets belongs to a user, and this task has none; submit it with a user")
        self._runtime = runtime
        self._replay = replay

    async def get(self, name: str) -> str | None:
        """Return a secret's current value, or None. The read is not recorded, but whatever the step returns is.

        Args:
            name: The secret's name.

        Raises:
            InvalidRequest: The call is outside a step, or the name is invalid.
        """
        check_name(name)
        if not self._replay.scope.step:
            raise InvalidRequest(
                f"secret {name!r} was read outside a step, where a replay could get another value; call "
                "ctx.secrets.get in the function that uses it, and run that with `await ctx.step(name, function)`"
            )
        return await self._runtime.call(ReadSecret(name))


class BlockingSecrets(BlockingView[Secrets]):
    """The blocking form of `Secrets`."""

    get = blocking(Secrets.get)
