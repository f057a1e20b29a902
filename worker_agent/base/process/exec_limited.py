"""Load a run's secret files, apply its limits, user, confinement and working directory, then exec its program.

    python -I -S exec_limited.py [--secret NAME=PATH]... [--library PATH] [--memory BYTES] [--cpu SECONDS]
        [--files COUNT] [--user NAME] [--python-file PATH]... [--directory PATH] [--hold stdin]
        [--confine mounts|landlock] [--hide PATH]... [--read-only PATH]... [--own PATH] [--show PATH] [--join PID]
        -- PROGRAM [ARGUMENT...]

Handler processes and jobs start through this script if they use one of these options. It adds about 15 ms, or 35 ms
with confinement. The only third-party package that it imports is the decoder of secret files, from `--library`. On
failure it prints one line that starts with `error_prefix()` and exits with status 127, like a shell.

Order rules:
- Secret files are read here, so that a hung mount blocks the run and not the agent. They are read before the user
  changes, so they can stay private to the worker. Their contents never appear in arguments or errors.
- Mounts need the worker's privileges, so they precede the change of user. Landlock drops them, so it follows.
- Nothing is imported after the user changes, because the new user may be unable to read the standard library.
- The working directory is entered after the user changes, so that the user's permissions apply. It is
  entered after the hold, because it may be replaced meanwhile.

With `--hold`, the program starts once a byte arrives on the standard input, and never if that is closed first.

With `--join`, the `--read-only` paths are frozen in the mount namespace of that confined process, instead of a new one.

The memory limit is RLIMIT_DATA on Linux and RLIMIT_AS elsewhere. At its CPU time limit a process receives SIGXCPU, and
SIGKILL one second later.

Windows has no exec. There the script runs the program in a Job Object with the memory and CPU limits, and waits for it.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # `signal` imports `enum`, which takes 6 ms.
import math
import os
import sys
import warnings  # noqa: F401  # os.execvpe() would import it after the user changes.

NOT_STARTED_STATUS = 127
CONFINE_ERROR = "cannot confine the process: "
SECRET_BYTES_MAX = 65_536
"""Linux limits one environment variable to 128 KiB."""


class SetupError(Exception):
    """One of the job's options cannot be applied."""


def error_prefix(program: str) -> str:
    """Return the start of the line that reports a setup failure."""
    return f"could not start {program!r}: "


def command_line(options: list[str], program: list[str]) -> list[str]:
    """Return a command line that runs `program` through this script, or directly if there are no options."""
    if not options:
        return program
    # -I and -S stop the job's environment and site-packages from running Python code before the limits apply.
    flags = ["-I", "-S"] if os.name == "posix" else ["-I"]  # Windows needs pywin32 from site-packages.
    # Use bytecode as this process does. Without it, every start compiles the restrictions, which takes 12 ms.
    flags += ["-B"] if sys.dont_write_bytecode else []
    flags += ["-X", f"pycache_prefix={os.path.abspath(sys.pycache_prefix)}"] if sys.pycache_prefix else []
    return [sys.executable, *flags, __file__, *options, "--", *program]


def find_own_package() -> None:
    """Make this project importable. -I and -S leave it off the path."""
    sys.path.append(__file__.rsplit(os.sep, 4)[0])


def load_secrets(sources: list[str], library_directory: str) -> None:
    """For each NAME=PATH, set a variable to the text of the file, without trailing newlines."""
    find_own_package()
    sys.path.append(library_directory)
    own_names = set(os.environ)
    from coordinator.common.config.decoding import UndecodableText, decode_secret

    for name in set(os.environ) - own_names:  # Importing `coordinator` sets defaults for gRPC, which are not the job's.
        del os.environ[name]
    for source in sources:
        name, path = source.split("=", 1)
        try:
            text = decode_secret(read_secret(name, path), path)
        except UndecodableText as error:
            raise SetupError(f"secret_files.{name}: {error}") from None
        # The job gets UTF-8 in every locale.
        os.environ[name] = os.fsdecode(text.rstrip("\r\n").encode())


def read_secret(name: str, path: str) -> bytes:
    """Return the bytes of a secret file."""
    try:
        with open(path, "rb") as file:
            data = file.read(SECRET_BYTES_MAX + 1)
    except OSError as error:
        raise SetupError(f"secret_files.{name}: cannot read {path!r}: {error.strerror}") from None
    if len(data) > SECRET_BYTES_MAX:
        raise SetupError(f"secret_files.{name}: {path!r} must have at most {SECRET_BYTES_MAX} bytes")
    return data


def set_limits(options: dict[str, str]) -> None:
    """Set the resource limits that each process of the run inherits."""
    import resource

    memory = resource.RLIMIT_DATA if sys.platform == "linux" else resource.RLIMIT_AS
    for name, kind, headroom in (
        ("memory", memory, 0),
        ("cpu", resource.RLIMIT_CPU, 1),
        ("files", resource.RLIMIT_NOFILE, 0),
    ):
        if name in options:
            limit = math.ceil(float(options[name])) if kind == resource.RLIMIT_CPU else int(options[name])
            try:
                resource.setrlimit(kind, (limit, limit + headroom))
            except (ValueError, OSError) as error:
                raise SetupError(f"cannot set the {name} limit to {options[name]}: {error}") from None


def switch_user(name: str) -> None:
    """Switch to a user, including that user's supplementary groups."""
    import pwd

    try:
        user = pwd.getpwnam(name)
    except KeyError:
        raise SetupError(f"there is no user {name!r} on this machine") from None
    if user.pw_uid != os.geteuid() or os.geteuid() == 0:
        try:
            os.initgroups(name, user.pw_gid)
            os.setgid(user.pw_gid)
            os.setuid(user.pw_uid)
        except PermissionError:
            raise SetupError(f"cannot switch to user {name!r}; run the worker as root") from None
    for variable, value in (("HOME", user.pw_dir), ("USER", name), ("LOGNAME", name), ("SHELL", user.pw_shell)):
        os.environ.setdefault(variable, value)


def confine(pairs: list[tuple[str, str]], options: dict[str, str]) -> None:
    """Confine this process, and switch to the user in `options`, if any."""
    find_own_package()
    from worker_agent.base.process.restrictions import landlock, mounts

    kinds = ("hide", "read-only", "own", "show")
    hidden, read_only, own, shown = ([path for name, path in pairs if name == kind] for kind in kinds)
    try:
        if "join" in options:
            mounts.freeze_for(int(options["join"]), read_only)
            read_only = []
        elif options["confine"] == "mounts":
            mounts.protect(hidden, read_only, own=own, shown=shown)
            hidden = read_only = own = shown = []
        ruleset = landlock.build_ruleset(hidden, read_only, own=own, shown=shown)
        if "user" in options:
            switch_user(options["user"])
        landlock.enforce(ruleset)
    except OSError as error:
        raise SetupError(f"{CONFINE_ERROR}{error.filename}: {error.strerror}") from None


def wait_for_release() -> None:
    """Wait for a byte on the standard input, and then replace that with the null device."""
    if not os.read(0, 1):
        raise SetupError("the worker did not release the process")
    os.close(0)
    null = os.open(os.devnull, os.O_RDWR)  # It gets the lowest free number, which is 0.
    os.set_inheritable(null, True)


def prepare(arguments: list[str]) -> dict[str, str]:
    """Apply the `--name value` options to this process, and return them. Raises SetupError."""
    pairs = [(name.removeprefix("--"), value) for name, value in zip(arguments[::2], arguments[1::2], strict=True)]
    options = dict(pairs)
    if "secret" in options:
        load_secrets([value for name, value in pairs if name == "secret"], options["library"])
    if sys.platform != "win32":
        set_limits(options)
    if "confine" in options:
        confine(pairs, options)
    elif "user" in options:
        switch_user(options["user"])
    for name, path in pairs:
        if name == "python-file" and not os.access(path, os.R_OK):
            raise SetupError(
                f"user {options['user']!r} cannot read {path!r}; make the worker's Python environment readable by"
                " that user, or use `command` instead of `python`"
            )
    if "hold" in options:
        wait_for_release()
    if "directory" in options:
        try:
            os.chdir(os.path.expanduser(options["directory"]))
        except OSError as error:
            raise SetupError(f"cannot enter working directory {options['directory']!r}: {error.strerror}") from None
        os.environ["PWD"] = os.getcwd()
    return options


def execute(command: list[str], options: dict[str, str]) -> int:
    """Replace this process with the program. On Windows, run the program and return its exit status."""
    if sys.platform == "win32":
        import subprocess

        from coordinator.common.runtime.windows import jobs

        job = jobs.Job()
        job.set_limits(memory_bytes=int(options.get("memory", 0)), cpu_s=float(options.get("cpu", 0)))
        process = subprocess.Popen(command, stdout=sys.stdout, **jobs.start_options(command[0], os.environ))
        job.adopt(process.pid)
        return jobs.signed_status(process.wait())
    # Python ignores these signals, and the program would inherit that.
    for number in (_signal.SIGPIPE, _signal.SIGXFSZ):
        _signal.signal(number, _signal.SIG_DFL)
    os.execvpe(command[0], command, os.environ)


def main(arguments: list[str]) -> int:
    """Exec the program, or return NOT_STARTED_STATUS if that fails."""
    separator = arguments[::2].index("--") * 2
    command = arguments[separator + 1 :]
    try:
        return execute(command, prepare(arguments[:separator]))
    except SetupError as error:
        reason = str(error)
    except OSError as error:
        reason = error.strerror or str(error)
    sys.stderr.write(f"{error_prefix(command[0])}{reason}\n")
    return NOT_STARTED_STATUS


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
