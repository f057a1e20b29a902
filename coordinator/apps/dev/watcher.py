"""Notice when the files of the app in `clusterctl dev` change."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from coordinator.api import records
from coordinator.apps.dev.data_files import DataFiles
from coordinator.common.runtime.sources import read_sources, version_of

RETRY_S = 0.5
BURST_MS_MAX = 300
"""Changes are collected until they pause for 50 ms, but no longer than this: the app may write files all the time."""


class SourceWatcher:
    """Watches each directory by itself, because a whole tree may contain environments and the cluster's data."""

    def __init__(self, app: records.WorkerApp, data_files: DataFiles, *, warn: Callable[[str], None]) -> None:
        self._app = app
        self._data_files = data_files
        self._warn = warn
        self._closed = threading.Event()
        self._roots = list(app.source_roots)
        self._known_version = app.version
        """The version of the files at the last look, whether or not it has loaded."""
        self._main_saved_ns = _modified_ns(app.main_file)
        self._watch_error = ""

    def follow(self, app: records.WorkerApp) -> None:
        """Watch the files of a version that has just loaded. It may import from other directories."""
        self._app = app

    @contextmanager
    def watching(self, on_change: Callable[[], object]) -> Iterator[None]:
        """Call `on_change` from another thread after each change, during the block."""
        thread = threading.Thread(target=self._run, args=[on_change], name="watcher")
        thread.start()
        try:
            yield
        finally:
            self._closed.set()
            thread.join()

    def _run(self, on_change: Callable[[], object]) -> None:
        while not self._closed.is_set():
            app = self._app
            if self._roots != list(app.source_roots):
                self._roots = list(app.source_roots)
                self._known_version = app.version
            try:
                self._watch_directories(on_change)
            except FileNotFoundError:  # A directory has just been removed.
                self._closed.wait(RETRY_S)
            except (OSError, RuntimeError) as error:  # The account may have used up its inotify watches.
                if self._watch_error != str(error):
                    self._watch_error = str(error)
                    self._warn(f"warning: cannot watch the app's files ({error}); polling instead")
                self._closed.wait(RETRY_S)

    def _watch_directories(self, on_change: Callable[[], object]) -> None:
        """Return when other directories must be watched."""
        import watchfiles  # In the server extra, which `clusterctl dev --help` does not need.

        directories = read_sources(self._roots).directories
        batches = watchfiles.watch(
            *directories,
            watch_filter=None,
            recursive=False,
            debounce=BURST_MS_MAX,
            stop_event=self._closed,
            rust_timeout=BURST_MS_MAX,
            yield_on_timeout=True,
            force_polling=bool(self._watch_error) or None,
        )
        for number, changes in enumerate(batches):
            if self._data_files.poll():
                on_change()
            paths = [path for _kind, path in changes]
            may_be_module = any(os.path.basename(path).removesuffix(".py").isidentifier() for path in paths)
            is_first_look = number == 0  # It covers the time before the watch.
            if may_be_module or is_first_look or not directories:
                found_directories = self._compare_sources(on_change)
                if found_directories != directories or any(path in directories for path in paths):
                    return
            if self._roots != list(self._app.source_roots):
                return

    def _compare_sources(self, on_change: Callable[[], object]) -> list[str]:
        """Call `on_change` if the modules differ from the last look, and return their directories."""
        main_file = self._app.main_file
        saved_ns = _modified_ns(main_file)
        tree = read_sources(self._roots)
        version = version_of(tree.files, self._roots)
        # Saving the app's own module counts even without a change, to use a new package.
        has_changed = version != self._known_version or saved_ns != self._main_saved_ns
        is_being_saved = saved_ns != _modified_ns(main_file)
        if has_changed and not is_being_saved:
            self._known_version = version
            self._main_saved_ns = saved_ns
            on_change()
        return tree.directories


def _modified_ns(path: str) -> int:
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return 0
