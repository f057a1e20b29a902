"""Start a tool in its environment: `python tools/dev/bootstrap.py TOOL ARGUMENTS...`.

The shell scripts in `tools/` call this file; run it directly where there is no POSIX shell. It uses only the standard
library.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

PYTHON_MIN = (3, 14)

if __name__ == "__main__":
    if sys.version_info < PYTHON_MIN:
        sys.exit(f"tools: needs Python 3.14 or later; {sys.executable} is {sys.version.split()[0]}")
    sys.dont_write_bytecode = True
    sys.path[0] = str(Path(__file__).resolve().parents[2])

from tools.dev import debian_package
from tools.dev.environment import (
    LOCK_NAME,
    ROOT,
    InstallError,
    cache_directory,
    ensure_environment,
    find_active_clusterctl,
    find_runtime_environment,
    install_locked,
    python_of,
    run_uv,
    source_copy,
)

MODULES = {
    "test": "tools.dev.run_tests",
    "generate": "tools.dev.generate",
    "bench": "tools.benchmarks.main",
    "release": "tools.dev.release",
    "docs": "tools.docs.site.main",
    "ruff": "ruff",  # For .pre-commit-config.yaml.
}
"""The tools that run in the development environment."""
TOOLS = ("quickstart", "clusterctl", "node-join", "node-leave", "install", "install-consul", "lock", *MODULES)
NODE_HELP = {
    "node-join": """\
usage: tools/node-join --id ID [--dir DIRECTORY] [--config FILE] [--timeout SECONDS] [--dry-run]
                       [--app MODULE:APP] [--join HOST:PORT]

Start the worker ID on this machine, and wait until it has its share of the shards.
With --join, put a join token into the variable CLUSTER_JOIN_TOKEN.
It installs the package, unless the active environment has it.
For all options, see `clusterctl nodes join --help`.""",
    "node-leave": """\
usage: tools/node-leave --id ID [--dir DIRECTORY] [--config FILE] [--timeout SECONDS] [--dry-run] [--force]

Move the shards and cron jobs off the worker ID on this machine, stop it and deregister it.
For all options, see `clusterctl nodes leave --help`.""",
}
"""Printed without installing anything. clusterctl's own help lacks --id and --timeout."""


def clusterctl_arguments(tool: str, arguments: list[str]) -> list[str]:
    """Translate the arguments of a launcher into those of clusterctl."""
    if tool == "clusterctl":
        return arguments
    if tool == "quickstart":
        if arguments[:1] == ["check"]:
            return ["dev", "check", "--keys", str(ROOT / "tools" / "data" / "words.txt.gz"), *arguments[1:]]
        if arguments[:1] == ["demo"]:
            return ["dev", *arguments]
        return ["dev", "--full", *arguments]
    parser = argparse.ArgumentParser(prog=f"tools/{tool}", add_help=False, allow_abbrev=False)
    global_options = ("--config", "--certificate-directory", "--as")
    for option in (*global_options, "--id", "--timeout"):
        parser.add_argument(option, dest=option, metavar="VALUE", action="append", default=[])
    parsed, rest = parser.parse_known_args(arguments)
    given = vars(parsed)
    before = [f"{option}={value}" for option in global_options for value in given[option]]
    timeout = [f"--wait-timeout={value}" for value in given["--timeout"]]
    return [*before, "nodes", tool.removeprefix("node-"), *given["--id"], *timeout, *rest]


def update_lock(arguments: list[str]) -> None:
    """Resolve the dependencies for all platforms. The lock holds names, versions and hashes, never index URLs."""
    parser = argparse.ArgumentParser(prog="tools/lock", description=f"Update {LOCK_NAME} from pyproject.toml.")
    parser.add_argument("--upgrade", action="store_true", help="also upgrade packages that are already locked")
    command = ["compile", f"--directory={ROOT}", "pyproject.toml", f"--output-file={LOCK_NAME}", "--extra=dev"]
    command += ["--universal", "--python-version=3.14", "--no-annotate", "--custom-compile-command=tools/lock"]
    command.append("--generate-hashes")
    if parser.parse_args(arguments).upgrade:
        command.append("--upgrade")
    # uv takes a version's hashes from one index. An extra one may have only this platform's files, or its own builds.
    run_uv(ROOT, command, "resolving dependencies", main_index_only=True)
    print(f"updated {LOCK_NAME}; run tools/test before committing it")


def install_here(arguments: list[str]) -> None:
    """Install the package with its locked dependencies into the virtual environment that runs this file."""
    description = f"Install the package into the active virtual environment, with the versions in {LOCK_NAME}."
    parser = argparse.ArgumentParser(prog="tools/install", description=description)
    parser.add_argument("extras", nargs="?", default="", metavar="EXTRAS", help="for example, server,llm")
    extras = [name for name in parser.parse_args(arguments).extras.split(",") if name]
    if sys.prefix == sys.base_prefix:
        raise InstallError(f"{sys.executable} is not in a virtual environment; activate one, and unset PYTHON")
    # Services may not write bytecode. On Windows, a link would keep the permissions of the installer's own cache.
    options = ["--compile-bytecode", "--link-mode=copy", "--no-cache"]
    with source_copy(ROOT) as copy:
        package = f"{copy}[{','.join(extras)}]"
        install_locked(ROOT, Path(sys.executable), [*options, package], "installing the package")


def take_token(arguments: list[str]) -> tuple[list[str], dict[str, str]]:
    """Hide node-join's token during the installation. Return the other arguments, and the variable for clusterctl."""
    from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE, take_join_token

    parser = argparse.ArgumentParser(prog="tools/node-join", add_help=False, allow_abbrev=False)
    parser.add_argument("--token", default="")
    parsed, rest = parser.parse_known_args(arguments)
    return rest, {JOIN_TOKEN_VARIABLE: take_join_token(parsed.token)}


def find_clusterctl(tool: str) -> Path:
    """Return the `clusterctl` that a tool runs. Install the package only if the user has not done so.

    The user's installation has the version of their cluster and the libraries of their app, and needs no network.
    """
    # An installation of the coordinator alone can use the quickstart's cluster, but cannot start it.
    if active := find_active_clusterctl(extra="server" if tool == "quickstart" else ""):
        print(f"using {active}", file=sys.stderr)
        return active
    directory = cache_directory() / "environments"
    # Leaving runs no app, so any Python will do, and a machine that is being retired may be unable to install.
    installed = find_runtime_environment(ROOT, directory) if tool == "node-leave" else None
    environment = installed or ensure_environment(ROOT, directory)
    return python_of(environment).with_stem("clusterctl")


def install_consul(arguments: list[str]) -> None:
    """Find or download Consul and print its path. Tell a person how to put it on the PATH."""
    description = "Find or download Consul and print its path."
    argparse.ArgumentParser(prog="tools/install-consul", description=description).parse_args(arguments)
    consul = debian_package.install(debian_package.CONSUL)
    print(consul)
    if sys.stdout.isatty() and shutil.which("consul") is None:
        directory = shlex.quote(str(consul.parent))
        print(f'it is not on your PATH; run: export PATH="$PATH":{directory}', file=sys.stderr)


def launch(tool: str, arguments: list[str]) -> int:
    """Replace this process with the tool. On Windows, run the tool and return its exit status."""
    token_variable: dict[str, str] = {}
    if tool == "node-join":
        arguments, token_variable = take_token(arguments)
    variables = dict(os.environ) | token_variable
    # uv installs no bytecode. Without a cache, every daemon would compile all of its imports on every start.
    avoids_bytecode = variables.pop("PYTHONDONTWRITEBYTECODE", "")
    if tool in MODULES:
        environment = ensure_environment(ROOT, cache_directory() / "environments", develop=True)
        if avoids_bytecode:
            variables["PYTHONPYCACHEPREFIX"] = str(environment / "bytecode")  # Still keep the checkout clean.
        variables["PYTHONPATH"] = str(ROOT)
        command = [str(python_of(environment)), "-P", "-m", MODULES[tool], *arguments]
    else:
        command = [str(find_clusterctl(tool)), *clusterctl_arguments(tool, arguments)]
    if tool == "quickstart" and "--consul" in arguments:
        consul = debian_package.install(debian_package.CONSUL)
        variables["PATH"] = os.pathsep.join([*os.get_exec_path(), str(consul.parent)])
    if os.name == "nt":
        # Ctrl-C also reaches the tool. A KeyboardInterrupt here would kill it before it has stopped its daemons.
        signal.signal(signal.SIGINT, lambda *_: None)
        return subprocess.call(command, env=variables)
    os.execve(command[0], command, variables)


def main(arguments: list[str]) -> int:
    """Run the tool named by the first argument and return the exit status."""
    if not arguments or arguments[0] not in TOOLS:
        print(f"usage: bootstrap.py {{{','.join(TOOLS)}}} ARGUMENTS...", file=sys.stderr)
        return 2
    tool, *arguments = arguments
    try:
        if tool == "lock":
            update_lock(arguments)
        elif tool == "install":
            install_here(arguments)
        elif tool == "install-consul":
            install_consul(arguments)
        elif tool in NODE_HELP and ("--help" in arguments or "-h" in arguments):
            print(NODE_HELP[tool])
        else:
            return launch(tool, arguments)
    except InstallError as error:
        print(f"tools/{tool}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
