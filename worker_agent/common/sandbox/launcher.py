"""The first process of a sandbox. It starts programs for the handler, and the sandbox ends when it exits.

As process 1 of its namespace, it cannot be signalled by the programs. It runs without our packages, and its imports
are most of the cost of a sandbox, so it uses the built-in modules behind `os`, `socket` and `signal`.

    with the worker, on standard input and output
        writes "ready", and waits for one byte, by which time the worker has applied the limits
        "PID SIGNAL"                              sends the signal, and answers with a newline
    with the handler, on the socket whose descriptor is the only argument; requests are marshalled tuples
        ("start", ID, command, environment, cwd)  with three pipes; answers "ID STATUS" when the program exits
        ("kill", ID)                              kills that program's process group
        ("socket", ID)                            answers "ID 0" with a TCP socket of the sandbox's network
"""

import _ctypes
import _signal  # type: ignore[import-not-found]
import _socket
import marshal
import posix
import select
import sys

READY = b"ready\n"
REQUEST_BYTES_MAX = 200_000
"""Maximum size of a handler's request to the launcher. It fits the default send buffer of a Unix socket."""
_PR_SET_DUMPABLE = 4
_FROM_WORKER = 0
_TO_WORKER = 1
_ALL_PROGRAMS = -1
_DESCRIPTOR_BYTES = 4
_CANNOT_START = 127
"""The exit status reported for a program that cannot be started, as in a shell."""


def serve(control: _socket.socket) -> None:
    """Serve the worker's requests on stdin and the handler's on `control`, until either disconnects."""
    # SIGCHLD writes to this pipe, so that one poll waits for both requests and exits.
    exits, notices = posix.pipe2(posix.O_NONBLOCK | posix.O_CLOEXEC)
    _signal.set_wakeup_fd(notices, warn_on_full_buffer=False)
    _signal.signal(_signal.SIGCHLD, lambda *_: None)
    programs: dict[int, int] = {}
    """The id of the request that started each running program, by process id."""
    events = select.poll()
    for source in (_FROM_WORKER, exits, control):
        events.register(source, select.POLLIN)
    while True:
        source, _ = events.poll()[0]
        if source == _FROM_WORKER:
            line = posix.read(_FROM_WORKER, 64)
            if not line:
                return
            process_id, number = map(int, line.split())
            _kill(process_id, number)
            if process_id == _ALL_PROGRAMS:  # A new program would run while the others are stopped.
                events.modify(control, 0 if number == _signal.SIGSTOP else select.POLLIN)
            posix.write(_TO_WORKER, b"\n")
        elif source == exits:
            posix.read(exits, 4096)
            _reap(control, programs)
        elif not _answer(control, programs):
            return


def _answer(control: _socket.socket, programs: dict[int, int]) -> bool:
    """Serve one request of the handler. Return False if it has closed the socket."""
    space_for_pipes = _socket.CMSG_SPACE(3 * _DESCRIPTOR_BYTES)
    data, attached, *_ = control.recvmsg(REQUEST_BYTES_MAX, space_for_pipes, _socket.MSG_CMSG_CLOEXEC)
    if not data:
        return False
    kind, request_id, *arguments = marshal.loads(data)
    if kind == "start":
        _, _, packed_pipes = attached[0]
        pipes = list(memoryview(packed_pipes).cast("i"))
        try:
            process_id = posix.fork()
            if process_id == 0:
                _execute(pipes, *arguments)  # It never returns.
            programs[process_id] = request_id
        except OSError as error:
            _, _, stderr = pipes
            posix.write(stderr, f"cannot start a program: {error.strerror}\n".encode())
            control.send(b"%d %d" % (request_id, _CANNOT_START))
        for pipe in pipes:
            posix.close(pipe)
    elif kind == "kill":
        for process_id, started_by in programs.items():
            if started_by == request_id:
                _kill(process_id, _signal.SIGKILL)  # It may not have its own group yet.
                _kill(-process_id, _signal.SIGKILL)
    else:
        _send_socket(control, request_id)
    return True


def _send_socket(control: _socket.socket, request_id: int) -> None:
    created = _socket.socket()
    packed = created.fileno().to_bytes(_DESCRIPTOR_BYTES, sys.byteorder)
    control.sendmsg([b"%d 0" % request_id], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, packed)])
    created.close()


def _execute(pipes: list[int], command: list[str], environment: dict[str, str], directory: str) -> None:
    """Replace this fork with a program. If that fails, say why and exit."""
    name = directory  # What an error is about.
    try:
        posix.setsid()
        for target, pipe in enumerate(pipes):
            posix.dup2(pipe, target)
        for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them, and the program would inherit that.
            _signal.signal(number, _signal.SIG_DFL)
        posix.chdir(directory)
        name = command[0]
        posix.execve(_find_program(name, environment), command, environment)
    except OSError as error:
        posix.write(2, f"{name}: {error.strerror}\n".encode(errors="replace"))
    finally:
        posix._exit(_CANNOT_START)


def _find_program(name: str, environment: dict[str, str]) -> str:
    """Search PATH. Return the name itself if it is a path or was not found."""
    if "/" in name:
        return name
    for directory in environment["PATH"].split(":"):
        path = f"{directory or '.'}/{name}"
        # A directory is executable too, but only a directory can be named with a slash at the end.
        if posix.access(path, posix.X_OK) and not posix.access(f"{path}/", posix.F_OK):
            return path
    return name


def _reap(control: _socket.socket, programs: dict[int, int]) -> None:
    """Report the programs that have exited."""
    while True:
        try:
            process_id, status = posix.waitpid(-1, posix.WNOHANG)
        except ChildProcessError:
            return
        if process_id == 0:  # The others still run.
            return
        if process_id in programs:  # Process 1 also inherits orphans.
            request_id = programs.pop(process_id)
            control.send(b"%d %d" % (request_id, posix.waitstatus_to_exitcode(status)))


def _kill(process_id: int, number: int) -> None:
    try:
        posix.kill(process_id, number)
    except ProcessLookupError:
        return


def _forbid_tracing() -> bool:
    """Keep programs from taking over this process with ptrace. Return whether that has worked."""
    functions = vars(_ctypes)  # Importing `ctypes` would take 3 ms.
    libc = functions["dlopen"](None)
    prctl = functions["dlsym"](libc, "prctl")
    result: int = functions["call_function"](prctl, (_PR_SET_DUMPABLE, 0))
    return result == 0


def main(descriptor: int) -> None:
    """Wait for the worker, and then serve."""
    posix.set_inheritable(descriptor, False)
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)  # Process 1 receives only the signals that it handles.
    posix.write(_TO_WORKER, READY)
    has_limits = bool(posix.read(_FROM_WORKER, 1))
    if has_limits and _forbid_tracing():
        serve(_socket.socket(fileno=descriptor))


if __name__ == "__main__":
    main(int(sys.argv[1]))
