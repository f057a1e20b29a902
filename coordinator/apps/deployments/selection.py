"""Choose the files of a release. Everything here blocks on the file system.

For each path, the first rule that matches decides:

1. Version control, caches, environments and the cluster's own files are out.
2. A .deployignore leaves it out, or takes it in with `!`.
3. What Git tracks is in.
4. Dotfiles, logs and what Git ignores are out, and so is the rest of a directory that is out.
5. Everything else is in.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Collection, Iterator, Sequence
from enum import Enum
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from coordinator.common.config.text_files import decode_text
from coordinator.common.model.errors import ConfigError, DefiniteError
from coordinator.common.model.extras import requires_extra

if TYPE_CHECKING:
    from pathspec import GitIgnoreSpec

IGNORE_NAME = ".deployignore"
ADVICE = f"move it, or list it in {IGNORE_NAME}"
_GIT_IGNORE_NAMES = (".git/info/exclude", ".gitignore")
_CLUTTER = (
    *(".git", ".hg", ".svn", ".jj"),
    *("__pycache__", ".*_cache/"),
    "*.__path_hook__",  # The confinement creates it beside the app, for a package from `pip install -e`.
)
"""No app misses these, so they are not even listed as ignored."""
_SETTINGS = ("*.env", ".env[._-]*", ".envrc", "cluster.toml")
_LOGS = ("*.log", "nohup.out")
"""They may quote users, and would make a directory differ from its release."""
_FOREIGN_MARKERS = ("pyvenv.cfg", "conda-meta", "serve.json", "quickstart.json")
"""A directory with one of these is a virtual environment or a cluster's own, whatever its name."""


class CannotPack(DefiniteError):
    """A directory must not become a release as it is."""


class Reason(Enum):
    """Why a path is left out. Those that may surprise the author come first."""

    GIT_IGNORE = "by .gitignore"
    DOTFILE = "an untracked dotfile"
    NEVER = "never deployed"
    LOG = "a log"
    DEPLOY_IGNORE = f"by {IGNORE_NAME}"

    @property
    def may_surprise(self) -> bool:
        """Whether the app may need the path, although nobody has decided against deploying it."""
        return self in (Reason.GIT_IGNORE, Reason.DOTFILE)


class _IgnoreFile(NamedTuple):
    directory: Path
    patterns: GitIgnoreSpec
    negations: list[str]
    """The patterns that begin with "!", without that."""

    def takes_back_below(self, directory: Path) -> bool:
        """Return whether a line such as `!data/index.pkl` leads into a directory.

        `!*.json` leads into none, or it would collect files from .docker/ and node_modules/.
        """
        names = directory.relative_to(self.directory).parts
        for negation in self.negations:
            parents = negation.strip("/").split("/")[:-1]
            if "**" in parents[1:]:
                parents = parents[: parents.index("**", 1)] + ["*"] * len(names)
            if (
                len(parents) >= len(names)
                and parents[0] != "**"
                and all(map(fnmatchcase, names, parents, strict=False))
            ):
                return True
        return False


class _Rules(NamedTuple):
    """What applies in one directory. The files are listed outermost first."""

    ours: Sequence[_IgnoreFile]
    git: Sequence[_IgnoreFile]
    inherited: Reason | None = None
    """Set if the directory is out, and is entered only for its exceptions."""


class Selection:
    """Walks an app's directory. Raises CannotPack or OSError.

    Args:
        root: The directory, resolved.
        left_out: The cluster's own files and directories.
        hidden: What the operator hides from handlers.
    """

    def __init__(self, root: Path, *, left_out: Collection[Path], hidden: Collection[Path]) -> None:
        self.files: list[Path] = []
        self.taken_back: set[Path] = set()
        """The files that a .deployignore asks for."""
        self.ignored: dict[str, Reason] = {}
        """By relative name. A directory that is out as a whole appears once, with a slash."""
        self.warnings: list[str] = []
        self._root = root
        self._left_out = [path.resolve() for path in left_out if not root.is_relative_to(path.resolve())]
        self._hidden = [path.resolve() for path in hidden if not root.is_relative_to(path.resolve())]
        self._tracked: set[Path] = set()
        self._above_tracked: set[Path] = set()

        repository = next((each for each in (root, *root.parents) if os.path.exists(each / ".git")), root)
        if repository != root:
            self._read_index(repository, root)
        rules = _Rules(
            ours=_ignore_files_above(root, repository, [IGNORE_NAME]),
            git=_ignore_files_above(root, repository, _GIT_IGNORE_NAMES),
        )
        self._walk(root, rules)

    def _walk(self, directory: Path, outer: _Rules) -> None:
        self._read_index(directory, directory)  # A submodule has its own.
        rules = _Rules(
            ours=[*outer.ours, *_read_ignore_files(directory, [IGNORE_NAME])],
            git=[*outer.git, *_read_ignore_files(directory, _GIT_IGNORE_NAMES)],
            inherited=outer.inherited,
        )
        for path in sorted(directory.iterdir()):
            name = _pattern_name(path, self._root)
            if _compile(_CLUTTER).match_file(name):
                continue
            reason = self._reason_to_omit(path, rules)
            if reason and not self._has_exceptions(path, reason, rules):
                if path.name not in (".gitignore", IGNORE_NAME):
                    self.ignored[name] = reason
                continue
            self._check_target(path)
            if path.is_dir():
                self._walk(path, rules._replace(inherited=reason))
            elif path.is_file():  # Not a socket, nor the dangling link with which an editor locks a file.
                self.files.append(path)
                if _is_ignored(path, rules.ours) is False:
                    self.taken_back.add(path)

    def _reason_to_omit(self, path: Path, rules: _Rules) -> Reason | None:
        """Apply the rules at the top of this module."""
        target = Path(os.path.realpath(path))
        if any(self._is_never_packed(each) for each in {path, target} if each.is_relative_to(self._root)):
            return Reason.NEVER
        is_ignored_by_ours = _is_ignored(path, rules.ours)
        if is_ignored_by_ours is not None:
            return Reason.DEPLOY_IGNORE if is_ignored_by_ours else None
        if rules.inherited is Reason.DEPLOY_IGNORE:
            return Reason.DEPLOY_IGNORE
        if path in self._tracked or target in self._tracked:
            return None
        if rules.inherited:
            return rules.inherited
        if path.name.startswith("."):
            return Reason.DOTFILE
        is_ignored_by_git = _is_ignored(path, rules.git)
        if is_ignored_by_git is not None:
            return Reason.GIT_IGNORE if is_ignored_by_git else None
        return Reason.LOG if _compile(_LOGS).match_file(path.name) else None

    def _has_exceptions(self, path: Path, reason: Reason, rules: _Rules) -> bool:
        """Return whether to enter a directory that is out. Most are not entered, as they may be huge or unreadable."""
        if reason is Reason.NEVER or not os.path.isdir(path):
            return False
        if any(file.takes_back_below(path) for file in rules.ours):
            return True
        return reason is not Reason.DEPLOY_IGNORE and path in self._above_tracked

    def _is_never_packed(self, path: Path) -> bool:
        name = _pattern_name(path, self._root)
        if (
            _compile(_CLUTTER).match_file(name)
            or _compile(_SETTINGS).match_file(name)
            or any(map(path.is_relative_to, self._left_out))
        ):
            return True
        return os.path.isdir(path) and any(os.path.exists(path / marker) for marker in _FOREIGN_MARKERS)

    def _check_target(self, path: Path) -> None:
        target = Path(os.path.realpath(path))
        if not target.is_relative_to(self._root):
            raise CannotPack(f"{path} is a link to {target}, outside the app; copy that in, {ADVICE}")
        if any(map(target.is_relative_to, self._hidden)):
            raise CannotPack(f"{path} is a secret or hidden path of the configuration; {ADVICE}")
        if path.is_dir() and any(parent.resolve() == target for parent in path.parents):
            raise CannotPack(f"{path} is a link to a directory that contains it; {ADVICE}")

    def _read_index(self, repository: Path, directory: Path) -> None:
        """Note what a repository, if it is one, tracks in one of its directories."""
        # In a submodule or a linked worktree, .git is a file.
        if not any(os.path.isfile(repository / name) for name in (".git", ".git/index")):
            return
        try:
            paths = _list_tracked(repository, directory)
        except OSError as error:  # An image may have a checkout, but no Git.
            self.warnings.append(
                f"cannot ask Git what {repository} tracks ({error}), so committed files may be among the ignored ones"
            )
            return
        self._tracked.update(paths)
        self._above_tracked.update(parent for path in paths for parent in path.parents)


def _list_tracked(repository: Path, directory: Path) -> list[Path]:
    """Raises OSError."""
    # In a Git hook, these variables may describe another repository.
    variables = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    # Naming the repository makes Git read one of another account, as in CI. Its configuration must then start no
    # program, which it could do as a file monitor or to fetch a missing object.
    variables |= {"GIT_DIR": str(repository / ".git"), "GIT_WORK_TREE": str(repository), "GIT_ALLOW_PROTOCOL": ""}
    command = ["git", "-c", "core.fsmonitor=", "ls-files", "-z"]
    done = subprocess.run(command, cwd=directory, env=variables, capture_output=True, check=False)
    if done.returncode:
        raise OSError(done.stderr.decode(errors="replace").partition("\n")[0])
    return [directory / os.fsdecode(name) for name in done.stdout.split(b"\0") if name]


def _ignore_files_above(root: Path, repository: Path, names: Sequence[str]) -> list[_IgnoreFile]:
    """Return the rules that an app in a part of a repository inherits, outermost first."""
    directories = [each for each in reversed(root.parents) if each.is_relative_to(repository)]
    inherited = [file for directory in directories for file in _read_ignore_files(directory, names)]
    # The app may be the output of a build, which the repository ignores as a whole.
    return [] if _is_ignored(root, inherited) else inherited


def _read_ignore_files(directory: Path, names: Sequence[str]) -> Iterator[_IgnoreFile]:
    for path in filter(Path.is_file, (directory / name for name in names)):
        # Git takes a comment in any encoding, and the file may belong to the repository around the app.
        without_comments = re.sub(rb"(?m)^#.*", b"", path.read_bytes())
        try:
            lines = decode_text(without_comments, str(path)).splitlines()
        except ConfigError as error:
            raise CannotPack(str(error)) from None
        negations = [line.removeprefix("!").rstrip() for line in lines if line.startswith("!")]
        try:
            yield _IgnoreFile(directory, _compile(tuple(lines)), negations)
        except ValueError as error:
            raise CannotPack(f"{path}: {error}; correct that line") from None


def _is_ignored(path: Path, ignore_files: Sequence[_IgnoreFile]) -> bool | None:
    """Return what the innermost file that mentions a path says, or None if none does."""
    for file in reversed(ignore_files):
        is_ignored = file.patterns.check_file(_pattern_name(path, file.directory)).include
        if is_ignored is not None:
            return is_ignored
    return None


def _pattern_name(path: Path, directory: Path) -> str:
    name = path.relative_to(directory).as_posix()
    return f"{name}/" if os.path.isdir(path) else name


@lru_cache
def _compile(patterns: tuple[str, ...]) -> GitIgnoreSpec:
    with requires_extra("worker", "deploying an app"):
        from pathspec import GitIgnoreSpec

    return GitIgnoreSpec.from_lines(patterns)
