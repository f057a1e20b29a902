"""Run the `Job` in the file that is the only argument."""

from __future__ import annotations

import asyncio
import bdb
import json
import logging
import signal
import sys
import traceback
from dataclasses import replace
from pathlib import Path

import click

from coordinator.common.config.loader import config_without_cluster
from coordinator.common.config.sdk import CacheSettings
from coordinator.common.console.errors import EXIT_FAILED, report_errors
from coordinator.common.console.output import multiline
from coordinator.common.console.session import Session
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.tasks.cli.conversation import ReplyPrinter
from coordinator.fleet.tasks.cli.run import Job
from worker_agent.errors import Throttled
from worker_agent.handler.loader import add_app_directory, format_traceback, load_app
from worker_agent.rehearsal.effects import EffectGuard
from worker_agent.runtime.locations import app_frames
from worker_agent.runtime.logs import LOG_FORMAT
from worker_agent.runtime.thread_context import carry_context
from worker_agent.testing.foreground.live import run_task
from worker_agent.testing.foreground.replayed import replay_task, stop_replay


def main(job: Job) -> int:
    """Return the exit status. Raises CoordinatorError for a failure outside the app's code."""
    logging.basicConfig(level=logging.INFO, format=LOG_FORMAT)
    # asyncio replaces the default handler by one that cannot interrupt a prompt.
    signal.signal(signal.SIGINT, lambda *given: signal.default_int_handler(*given))
    # The models are those of the cluster, but its cache servers must not see this run.
    config = job.locator.load_config() or config_without_cluster()
    config = replace(config, cache=CacheSettings())
    add_app_directory(job.app)
    carry_context()
    guard = EffectGuard(stop_replay) if job.replayed_id else None
    app, printer = load_app(job.app), ReplyPrinter()
    try:
        asyncio.run(replay_task(app, config, job, printer, guard) if guard else run_task(app, config, job, printer))
    except bdb.BdbQuit:
        return EXIT_FAILED
    except (Exception, Throttled) as error:
        printer.end_line()
        if isinstance(error, CoordinatorError) and not app_frames(traceback.extract_tb(error.__traceback__)):
            raise
        printer.note(multiline(format_traceback(error).rstrip()))
        return EXIT_FAILED
    return 0


if __name__ == "__main__":
    given = json.loads(Path(sys.argv[1]).read_bytes())
    session = given["locator"] = Session(**given["locator"])
    try:
        with report_errors(session):
            sys.exit(main(Job(**given)))
    except click.exceptions.Exit as stop:
        sys.exit(stop.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
