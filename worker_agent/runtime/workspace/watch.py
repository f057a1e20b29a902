"""Ask Linux which paths of a tree may have changed. Methods block only as long as a system call does.

The invariant: once a file or directory has been added, no change to it goes unreported. Four rules keep it.

1. Events are read from inotify's queue when they are needed. The kernel queues each before the call that causes it
   returns, so none is late. Libraries such as watchfiles deliver them through a thread, and drop the overflow event.
2. Each file has a watch of its own. Its directory's would miss a write through a hard link.
3. A write through `mmap` causes no event, but needs an open file. So a file is reported when it is opened, and then
   each time until `add_file` finds that nobody has it open for writing.
4. If the queue overflows, or no watch is left (allowance.py), the whole tree is reported.
"""

from __future__ import annotations

import errno
import os
import posixpath
import struct
import sys
from collections import defaultdict
from typing import NamedTuple

from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.workspace.allowance import Allowance

WHOLE_TREE = ""
"""The path of the root. A reported path stands for everything beneath it too."""

_EXT4, _XFS, _BTRFS = 0xEF53, 0x58465342, 0x9123683E
_MODIFY, _ATTRIB, _CLOSE_WRITE, _OPEN = 0x2, 0x4, 0x8, 0x20
_MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x40, 0x80, 0x100, 0x200
_OVERFLOW, _IGNORED = 0x4000, 0x8000
_DONT_FOLLOW = 0x2000000
_NAME_EVENTS = _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_DIRECTORY_EVENTS = _NAME_EVENTS | _ATTRIB
_FILE_EVENTS = _MODIFY | _ATTRIB | _CLOSE_WRITE | _OPEN

_HEADER = struct.Struct("iIII")
_EVENT_BYTES_MAX = _HEADER.size + 256
_READ_BYTES = 64 << 10


class _Header(NamedTuple):
    """The start of an event, which a name follows."""

    watch_number: int
    mask: int
    cookie: int
    name_bytes: int
    """The length of the name, with the zeros that pad it."""


def is_supported(directory: str) -> bool:
    """Return whether the files in a directory can be watched, and their writers found.

    Only ext4, XFS and Btrfs are trusted. Overlayfs forgets a mapped file once its descriptor is closed, tmpfs gives it
    no new time for a write, and a network's file system has writers on other machines.
    """
    if sys.platform != "linux" or kernel.file_system_type(directory) not in (_EXT4, _XFS, _BTRFS):
        return False
    sample = os.path.join(directory, "sample")
    file = os.open(sample, os.O_RDONLY | os.O_CREAT, 0o600)
    try:
        return not kernel.may_have_writer(file)  # A security policy may forbid the question.
    finally:
        os.close(file)
        os.unlink(sample)


class Watch:
    """The watches on one tree. While it is closed, additions do nothing, and the whole tree is reported."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._descriptor: int | None = None
        self._allowance = Allowance()
        self._parent_number: int | None = None
        """The watch on the root's parent, which shows whether the root itself is replaced."""
        self._paths = defaultdict[int, set[str]](set)
        """The paths that each watch's inode has had. An outdated one only causes a needless report."""
        self._changed: set[str] = set()
        self._opened: set[int] = set()
        """The watches whose files may be open for writing."""
        self._opened_before: set[int] = set()
        """What `_opened` held at the last `take`."""

    @property
    def is_open(self) -> bool:
        """Whether it watches."""
        return self._descriptor is not None

    def open(self, entries: int) -> None:
        """Begin to watch a tree of this many entries. It stays closed if the account cannot spare the watches."""
        try:
            self._allowance.extend(entries + 2)  # The root and its parent are watched too.
            self._descriptor = kernel.create_inotify()
            self._parent_number = kernel.add_watch(self._descriptor, os.path.dirname(self._root), _NAME_EVENTS)
        except OSError:
            self.close()

    def close(self) -> None:
        """Give all watches back to the kernel."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
        self._paths.clear()
        self._opened.clear()
        self._allowance.release()

    def add_unused(self, path: str, *, is_directory: bool) -> None:
        """Watch a file or directory that nothing has opened or changed since it was listed."""
        self._add(f"{self._root}/{path}", path, _DIRECTORY_EVENTS if is_directory else _FILE_EVENTS)

    def add_directory(self, descriptor: int | None, path: str) -> None:
        """Watch an open directory. List it afterwards."""
        self._add(f"/proc/self/fd/{descriptor}", path, _DIRECTORY_EVENTS)

    def add_entry(self, directory: int | None, name: str, path: str) -> None:
        """Watch a file in an open directory, without opening the file. Examine it afterwards."""
        count = len(self._paths)
        number = self._add(f"/proc/self/fd/{directory}/{name}", path, _FILE_EVENTS | _DONT_FOLLOW)
        is_new = len(self._paths) > count
        if number is not None and (is_new or number in self._opened_before):
            self._opened.add(number)

    def add_file(self, descriptor: int, path: str) -> bool:
        """Watch a file that is open for reading, and return whether it may have a writer. Examine it afterwards."""
        number = self._add(f"/proc/self/fd/{descriptor}", path, _FILE_EVENTS)
        if number is None:
            return kernel.may_have_writer(descriptor)
        # The caller's own opening must not be reported. The kernel's answer covers anybody else's up to here.
        self._read_all()
        has_writer = kernel.may_have_writer(descriptor)
        if has_writer:
            self._opened.add(number)
        else:
            self._opened.discard(number)
        return has_writer

    def is_mostly_opened(self) -> bool:
        """Return whether over half of what is watched may be open for writing."""
        return len(self._opened) > len(self._paths) // 2

    def is_quiet(self) -> bool:
        """Return whether `take` would certainly return nothing."""
        return self.is_open and not self._changed and not self._opened and not self._read()

    def take(self) -> set[str]:
        """Return the paths that may have changed since the last call. Add what is there now, to go on watching it."""
        if not self.is_open:
            return {WHOLE_TREE}
        self._read_all()
        paths = self._changed
        for number in self._opened:
            paths.update(self._paths.get(number, ()))
        self._changed = set()
        self._opened_before = self._opened
        self._opened = set()
        return paths

    def _add(self, target: str, path: str, events: int) -> int | None:
        if self._descriptor is None:
            return None
        try:
            watches = len(self._paths) + 2  # With this one, and that of the root's parent.
            if watches > self._allowance.watches_max:
                self._allowance.extend(watches)
            number = kernel.add_watch(self._descriptor, target, events)
        except OSError as error:
            if error.errno == errno.ENOENT and events & _DONT_FOLLOW:  # It is gone, which its directory reports.
                return None
            if error.errno == errno.EACCES:  # Opening it gives its owner the permission back.
                self._changed.add(path)
            else:  # Usually no watch is left. Others need the watches more than a tree that is scanned anyway.
                self.close()
            return None
        self._paths[number].add(path)
        return number

    def _read_all(self) -> None:
        while self._read() > _READ_BYTES - _EVENT_BYTES_MAX:
            pass

    def _read(self) -> int:
        """Process one buffer of events, and return its size."""
        assert self._descriptor is not None
        try:
            data = os.read(self._descriptor, _READ_BYTES)
        except BlockingIOError:
            return 0
        offset = 0
        while offset < len(data):
            header = _Header._make(_HEADER.unpack_from(data, offset))
            name_offset = offset + _HEADER.size
            offset = name_offset + header.name_bytes
            name = data[name_offset:offset].rstrip(b"\0")
            self._on_event(header.watch_number, header.mask, name)
        return len(data)

    def _on_event(self, number: int, mask: int, name: bytes) -> None:
        if mask & _OVERFLOW:
            self._changed.add(WHOLE_TREE)
            self._opened.update(self._paths)
        elif number == self._parent_number:
            if os.fsdecode(name) == os.path.basename(self._root):
                self._changed.add(WHOLE_TREE)
        elif mask & _IGNORED:  # The inode is gone, which its directory reports.
            self._paths.pop(number, None)
        elif mask & _OPEN:
            self._opened.add(number)
        else:
            for path in self._paths.get(number, ()):
                self._changed.add(posixpath.join(path, os.fsdecode(name)) if name else path)
