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
"""Fits the default send buffer of a Unix socket."""
_PR_SET_DUMPABLE = 4


def serve(control: _socket.socket) -> None:
    """Serve both peers until one of them closes its end."""
    exits, notices = posix.pipe2(posix.O_NONBLOCK | posix.O_CLOEXEC)
    _signal.set_wakeup_fd(notices, warn_on_full_buffer=False)
    _signal.signal(_signal.SIGCHLD, lambda *_: None)
    programs: dict[int, int] = {}
    """The handler's ids, by process id."""
    events = select.poll()
    for source in (0, exits, control):
        events.register(source, select.POLLIN)
    while True:
        source = events.poll()[0][0]
        if source == 0:
            if not (line := posix.read(0, 64)):
                return
            process_id, number = map(int, line.split())
            _kill(process_id, number)
            if process_id == -1:  # A new program would run while the others are stopped.
                events.modify(control, 0 if number == _signal.SIGSTOP else select.POLLIN)
            posix.write(1, b"\n")
        elif source == exits:
            posix.read(exits, 4096)
            _reap(control, programs)
        elif not _answer(control, programs):
            return


def _answer(control: _socket.socket, programs: dict[int, int]) -> bool:
    data, attached, *_ = control.recvmsg(REQUEST_BYTES_MAX, _socket.CMSG_SPACE(12), _socket.MSG_CMSG_CLOEXEC)
    if not data:
        return False
    kind, number, *arguments = marshal.loads(data)
    if kind == "start":
        pipes = list(memoryview(attached[0][2]).cast("i"))
        try:
            programs[posix.fork() or _execute(pipes, *arguments)] = number
        except OSError as error:
            posix.write(pipes[2], f"cannot start a program: {error.strerror}\n".encode())
            control.send(b"%d 127" % number)
        for pipe in pipes:
            posix.close(pipe)
    elif kind == "kill":
        for process_id in [each for each in programs if programs[each] == number]:
            _kill(process_id, _signal.SIGKILL)  # It may not have its own group yet.
            _kill(-process_id, _signal.SIGKILL)
    else:
        created = _socket.socket()
        rights = _socket.SOL_SOCKET, _socket.SCM_RIGHTS, created.fileno().to_bytes(4, sys.byteorder)
        control.sendmsg([b"%d 0" % number], [rights])
        created.close()
    return True


def _execute(pipes: list[int], command: list[str], environment: dict[str, str], directory: str) -> int:
    """Replace this fork with a program. If that fails, say why and exit with 127, like a shell."""
    name = directory
    try:
        posix.setsid()
        for target, pipe in enumerate(pipes):
            posix.dup2(pipe, target)
        for number in (_signal.SIGPIPE, _signal.SIGXFSZ):  # Python ignores them, and the program would inherit that.
            _signal.signal(number, _signal.SIG_DFL)
        posix.chdir(directory)
        name = command[0]
        paths = [] if "/" in name else [f"{each or '.'}/{name}" for each in environment["PATH"].split(":")]
        found = (path for path in paths if posix.access(path, posix.X_OK) and not posix.access(f"{path}/", posix.F_OK))
        posix.execve(next(found, name), command, environment)
    except OSError as error:
        posix.write(2, f"{name}: {error.strerror}\n".encode(errors="replace"))
    finally:
        posix._exit(127)


def _reap(control: _socket.socket, programs: dict[int, int]) -> None:
    try:
        while (ended := posix.waitpid(-1, posix.WNOHANG))[0]:
            if ended[0] in programs:
                control.send(b"%d %d" % (programs.pop(ended[0]), posix.waitstatus_to_exitcode(ended[1])))
    except ChildProcessError:
        return


def _kill(process_id: int, number: int) -> None:
    try:
        posix.kill(process_id, number)
    except ProcessLookupError:
        return


def main(descriptor: int) -> None:
    """Wait for the worker, and then serve."""
    posix.set_inheritable(descriptor, False)
    _signal.signal(_signal.SIGINT, _signal.SIG_DFL)  # Process 1 receives only the signals that it handles.
    posix.write(1, READY)
    if posix.read(0, 1):
        # Otherwise a program could take over this process with ptrace. Importing `ctypes` would take 3 ms.
        library = vars(_ctypes)
        if not library["call_function"](library["dlsym"](library["dlopen"](None), "prctl"), (_PR_SET_DUMPABLE, 0)):
            serve(_socket.socket(fileno=descriptor))


if __name__ == "__main__":
    main(int(sys.argv[1]))
