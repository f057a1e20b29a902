"""Import a command's modules once, and fork a process for each start. `forking.py` is the client.

Usage: `python -P -m tests.support.fork_server MODULE...`. Each line of the input is a JSON request, and is answered by
one line. The server must have no threads and must not use gRPC, because neither survives a fork.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import runpy
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

from coordinator.common.runtime.build import build_version

PR_SET_NAME, PR_SET_MM, PR_SET_MM_MAP = 15, 35, 14

_libc = ctypes.CDLL(None, use_errno=True)
_libc.sbrk.restype = _libc.malloc.restype = ctypes.c_void_p


def _allocate(strings: list[str]) -> tuple[int, int]:
    """Copy strings to memory that is never freed, and return its start and end."""
    data = b"".join(os.fsencode(each) + b"\0" for each in strings)
    start: int = _libc.malloc(ctypes.c_size_t(len(data)))
    ctypes.memmove(start, data, len(data))
    return start, start + len(data)


def _publish(arguments: list[str], environment: dict[str, str]) -> bool:
    """Replace /proc/self/cmdline and environ, which commands and workers read. Return whether the kernel allows it."""
    areas = *_allocate(arguments), *_allocate([f"{name}={value}" for name, value in environment.items()])
    stat = [b""] * 3 + Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()  # Numbered as in proc(5).
    code_data_and_heap = [int(stat[number]) for number in (26, 27, 45, 46, 47)]
    # struct prctl_mm_map. The last word has an empty auxiliary vector's size, and -1 to keep the executable.
    tail = int.from_bytes(bytes(4) + b"\xff" * 4, sys.byteorder)
    words = (ctypes.c_uint64 * 13)(*code_data_and_heap, _libc.sbrk(0), int(stat[28]), *areas, 0, tail)
    return not _libc.prctl(PR_SET_MM, PR_SET_MM_MAP, words, ctypes.c_ulong(ctypes.sizeof(words)), ctypes.c_ulong(0))


def _become(request: dict[str, Any]) -> None:
    """Give this process what the requested command would have had after an exec."""
    if request["has_own_session"]:
        os.setsid()
    else:
        os.setpgid(0, 0)
    os.chdir(request["directory"])
    script, environment = request["command"][0], request["environment"]
    libraries = sys.path[len(os.environ["PYTHONPATH"].split(os.pathsep)) :]
    added = environment["PYTHONPATH"].split(os.pathsep) if environment.get("PYTHONPATH") else []
    sys.path[:] = [os.path.dirname(script), *dict.fromkeys(map(os.path.abspath, added)), *libraries]
    sys.path_importer_cache.clear()
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    sys.argv[:], sys.orig_argv[:] = request["command"], [sys.executable, *request["command"]]
    _publish(sys.orig_argv, environment)
    _libc.prctl(PR_SET_NAME, os.fsencode(os.path.basename(script)))
    for number, path in enumerate(request["streams"]):
        file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT if number else os.O_RDONLY, 0o666)
        os.dup2(file, number)
        os.close(file)


def main(modules: list[str]) -> None:
    """Answer requests until the input ends. A child leaves the loop, and exits as its script would."""
    with open(os.dup(0), "rb") as requests, open(os.dup(1), "wb", buffering=0) as answers:

        def answer(value: object) -> None:
            answers.write(json.dumps(value).encode() + b"\n")

        null = os.open(os.devnull, os.O_RDWR)  # The children inherit `sys.stdin`, which remembers if it can seek.
        os.dup2(null, 0)
        os.close(null)
        gc.disable()
        for module in modules:
            import_module(module)
        build_version()  # It reads every source file, and the children inherit its result.
        gc.freeze()  # A collection in a child would copy every page.
        gc.enable()
        assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread"
        answer(_publish(sys.orig_argv, dict(os.environ)))
        for line in requests:
            request = json.loads(line)
            if "poll" in request:
                has_exited, status = os.waitpid(request["poll"], os.WNOHANG)
                answer(os.waitstatus_to_exitcode(status) if has_exited else None)
            elif not os.fork():
                _become(request)
                answer(os.getpid())  # Like Popen, return only when the process looks like the command.
                break
        else:
            os._exit(0)
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
