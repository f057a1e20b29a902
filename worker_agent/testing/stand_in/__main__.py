"""The process behind `clusterctl dev --stand-in`. It prints its address, and serves until its input closes."""

import signal
import sys

from worker_agent.testing.stand_in.answer import unscripted
from worker_agent.testing.stand_in.model import ServerThread
from worker_agent.testing.stand_in.server import Server

_CONTEXT_TOKENS = 1_000_000
_WORD_DELAY_S = 0.05


def main() -> None:
    """Serve without a script. Keep no record of the requests, which would grow while the cluster runs."""
    # Ctrl-C reaches this process too, but the workers need the model while they finish their steps.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    thread = ServerThread(Server(unscripted, context_tokens=_CONTEXT_TOKENS, word_delay_s=_WORD_DELAY_S))
    print(thread.url, flush=True)  # noqa: T201
    sys.stdin.read()
    thread.stop()


if __name__ == "__main__":
    main()
