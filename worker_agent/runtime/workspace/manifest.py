"""The stored form of a workspace. Pure.

Files are cut into *chunks*, which are named by their hash. A snapshot writes its new chunks one after another into
*packs*, which are blobs. The list of all files and chunks is cut into *pages* at places that depend only on the nearby
names, and pages are stored like chunks. The *root* is a small blob that lists the pages and links to the packs.

Stored data can come from an imported file, so decoding checks that no path leaves the directory. A link may lead
anywhere, because only a sandbox ever follows it.
"""

from __future__ import annotations

import hashlib
import heapq
import json
import posixpath
import re
import zlib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, NamedTuple

from coordinator.common.model.errors import CorruptData
from coordinator.features.blobs.reference import PART_BYTES, Reference, parse_reference

CHUNK_BYTES = 64 << 10
PACK_BYTES = 8 << 20
SMALL_PACKS_MAX = 32
"""The maximum number of packs (blobs of chunks) that are under a quarter full. Beyond it, the smallest are merged."""
PAGE_LINES_MIN = 16
PAGE_LINES_MEAN = 128
PAGE_LINES_MAX = 1024
PROGRAM_VERSION = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20}){0,9}")
"""Numbers with dots, so that any two versions have an order, and each is safe in a path."""


class FileEntry(NamedTuple):
    """A file, directory or symbolic link."""

    kind: Literal["file", "directory", "link"]
    mode: int = 0
    modified_ns: int = 0
    size_bytes: int = 0
    target: str = ""
    chunks: tuple[str, ...] = ()


class Place(NamedTuple):
    """Where a chunk or a page is stored."""

    pack: str
    offset: int
    size_bytes: int


class Root(NamedTuple):
    """The content of a root blob."""

    packs: dict[str, Reference]
    pages: list[tuple[str, Place]]
    """The hash and place of each page, in order."""
    program_version: str


class Line(NamedTuple):
    """A position in the list of all files and chunks."""

    path: str
    number: int
    """0 for the entry itself, and from 1 for its chunks."""


class Page(NamedTuple):
    """An encoded page. It stays the same until an entry from `first` to `following` changes, or a chunk of it moves."""

    name: str
    data: bytes
    first: Line
    following: Line | None
    """The first line of the next page, if there is one."""
    packs: frozenset[str]
    """The packs that hold its chunks."""


class Index(NamedTuple):
    """What lets the next version be derived without going through all files; see draft.py. It is not stored."""

    uses: dict[str, int]
    """How often each chunk or page is used."""
    live_bytes: Mapping[str, int]
    """How much of each pack is in use."""
    pages: list[Page]


@dataclass(frozen=True)
class Manifest:
    """The file list and storage locations of one version of a workspace. The default is the empty workspace."""

    root: str = ""
    """The reference of the root blob, which identifies this version. It is "" for a new user's workspace."""
    entries: dict[str, FileEntry] = field(default_factory=dict)
    """The files, directories and symbolic links, by relative path."""
    places: dict[str, Place] = field(default_factory=dict)
    """The pack, offset and size at which each chunk or page is stored, by its hash."""
    packs: dict[str, Reference] = field(default_factory=dict)
    pages: dict[str, bytes] = field(default_factory=dict)
    program_version: str = ""
    """The newest version of a resident's program that may have written these files, or "" if none was named."""
    index: Index | None = None
    """Only a version that this process has made has one."""

    @cached_property
    def size_bytes(self) -> int:
        """The total size of its files."""
        return sum(entry.size_bytes for entry in self.entries.values())


def chunk_hash(data: bytes) -> str:
    """Return the hash that identifies a chunk or page: the first 32 hex digits of its SHA-256."""
    return hashlib.sha256(data).hexdigest()[:32]


def ancestors(path: str) -> Iterator[str]:
    """Yield the directories above a relative path, innermost first."""
    while "/" in path:
        path = path.rpartition("/")[0]
        if path:
            yield path


def stays_inside(path: str, target: str) -> bool:
    """Return whether a symbolic link at `path` points inside the workspace, provided that all other links do.

    `..` may only come first. After a name, which could itself be a link, its meaning is unknown.
    """
    names = [name for name in target.split("/") if name not in ("", ".")]
    ups = names.count("..")
    return not posixpath.isabs(target) and ups <= path.count("/") and ".." not in names[ups:]


def changed_paths(old: Mapping[str, FileEntry], new: Mapping[str, FileEntry]) -> set[str]:
    """Return the paths that were added, changed or removed."""
    return {path for path, entry in new.items() if old.get(path) != entry} | (old.keys() - new.keys())


def content_digest(entry: FileEntry | None) -> str:
    """Return a digest of a file's bytes or of a link's target, or "" for a directory or None."""
    if entry is None or entry.kind == "directory":
        return ""
    return chunk_hash(repr([entry.kind, entry.target, *entry.chunks]).encode())


class EarlierContents:
    """The paths whose contents differ in some older versions, each with their `content_digest`s there."""

    def __init__(self, olds: Sequence[Manifest]) -> None:
        self._olds = olds
        self._digests: dict[tuple[int, str], list[str]] = {}
        """By depth and path."""

    def update(self, new: Manifest, changed: Iterable[str], *, paths_max: int) -> dict[str, list[str]]:
        """Compare the paths that have changed since the last call, and return the shallowest of all that differ."""
        for path in filter(str.isprintable, changed):  # A name that is no UTF-8 could not be stored.
            current = content_digest(new.entries.get(path))
            earlier = [content_digest(old.entries.get(path)) for old in self._olds]
            key = (path.count("/"), path)
            self._digests[key] = [digest for digest in earlier if digest != current]
            if not self._digests[key]:
                del self._digests[key]
        return {path: self._digests[depth, path] for depth, path in heapq.nsmallest(paths_max, self._digests)}


def find_conflict(ours: Mapping[str, FileEntry | None], theirs: Mapping[str, FileEntry | None]) -> str | None:
    """Return a path at which two sets of changes cannot both be made. None stands for a removal."""
    for first, second in ((ours, theirs), (theirs, ours)):
        for path, entry in first.items():
            if path in second and not (_is_directory(entry) and _is_directory(second[path])):
                return path
            if entry and any(each in second and not _is_directory(second[each]) for each in ancestors(path)):
                return path
    return None


def _is_directory(entry: FileEntry | None) -> bool:
    return entry is not None and entry.kind == "directory"


def packs_to_rewrite(packs: Mapping[str, Reference], live_bytes: Mapping[str, int]) -> set[str]:
    """Return the packs whose chunks should be stored again, because they are mostly garbage or too many."""
    live = {name: size for name, size in live_bytes.items() if size and name in packs}
    wasteful = {name for name, size in live.items() if packs[name].size_bytes - size > max(size, PART_BYTES)}
    small = sorted((name for name, size in live.items() if size < PACK_BYTES // 4), key=live.__getitem__)
    if len(small) <= SMALL_PACKS_MAX:
        return wasteful
    kept_count = SMALL_PACKS_MAX // 2
    return wasteful.union(small[:-kept_count])


def encode_pages(
    paths: Sequence[str], entries: Mapping[str, FileEntry], places: Mapping[str, Place], kept: Iterable[Page] = ()
) -> Iterator[Page]:
    """Yield the pages for these entries. Each entry is a line, followed by a line for each of its chunks.

    `paths` are the entries' keys, sorted. A page of `kept` is used wherever a page begins at its first line.
    """
    by_first_line = {page.first: page for page in kept}
    first = Line(paths[0], 0) if paths else None
    while first:
        page = by_first_line.get(first) or _encode_page(first, paths, entries, places)
        yield page
        first = page.following


def _encode_page(
    first: Line, paths: Sequence[str], entries: Mapping[str, FileEntry], places: Mapping[str, Place]
) -> Page:
    lines: list[tuple[Any, ...]] = []
    packs = set()
    following = None
    is_complete = False
    for path, number in _lines_from(first, paths, entries):
        if is_complete:
            following = Line(path, number)
            break
        entry = entries[path]
        if number:
            name = entry.chunks[number - 1]
            lines.append((name, *places[name]))
            packs.add(places[name].pack)
        else:
            name = path
            lines.append((name, entry.kind, entry.mode, entry.modified_ns, entry.size_bytes, entry.target))
        is_boundary = zlib.crc32(name.encode(errors="surrogateescape")) % PAGE_LINES_MEAN == 0
        is_complete = len(lines) >= (PAGE_LINES_MIN if is_boundary else PAGE_LINES_MAX)
    data = _dump(lines)
    return Page(name=chunk_hash(data), data=data, first=first, following=following, packs=frozenset(packs))


def _lines_from(first: Line, paths: Sequence[str], entries: Mapping[str, FileEntry]) -> Iterator[tuple[str, int]]:
    for position in range(bisect_left(paths, first.path), len(paths)):
        path = paths[position]
        for number in range(first.number if path == first.path else 0, 1 + len(entries[path].chunks)):
            yield path, number


def encode_root(packs: Mapping[str, Reference], pages: Iterable[tuple[str, Place]], program_version: str = "") -> bytes:
    """Encode a version's root blob: JSON with the references of its packs, and the hashes and places of its pages."""
    root = {"format": 1, "packs": {name: str(each) for name, each in packs.items()}, "pages": list(pages)}
    if program_version:
        root["program_version"] = program_version
    return _dump(root)


def decode_root(data: bytes) -> Root:
    """Decode a root blob. Raises CorruptData."""
    with _decoding():
        root = json.loads(data)
        _require(root["format"] == 1, "unknown format")
        references = {name: parse_reference(text) for name, text in root["packs"].items()}
        packs = {name: reference for name, reference in references.items() if reference}
        _require(all(each.size_bytes <= 2 * PACK_BYTES for each in packs.values()), "oversized pack")
        pages = [(str(name), _place(packs, place)) for name, place in root["pages"]]
        program_version = root.get("program_version", "")
        _require(program_version == "" or bool(PROGRAM_VERSION.fullmatch(program_version)), "bad program version")
        return Root(packs, pages, program_version)


def decode_pages(
    pages: Iterable[bytes], packs: Mapping[str, Reference]
) -> tuple[dict[str, FileEntry], dict[str, Place]]:
    """Decode pages into the file entries by path, and the chunks' places by hash. Raises CorruptData."""
    entries: dict[str, FileEntry] = {}
    places: dict[str, Place] = {}
    lines = (line for page in pages for line in json.loads(page))
    with _decoding():
        for path, kind, mode, modified_ns, size_bytes, target in lines:
            parent, slash, name = path.rpartition("/")
            _require(name not in ("", ".", "..") and path not in entries and "\0" not in path + target, "bad path")
            _require(not slash or _is_directory(entries.get(parent)), "a path is not in a directory")
            _require(kind in ("file", "directory") or (kind == "link" and target != ""), "bad link")
            _require(0 <= mode <= 0o777 and size_bytes >= 0, "bad mode or size")
            chunks = []
            for start in range(0, size_bytes, CHUNK_BYTES):
                chunk, *place = next(lines)
                places[chunk] = _place(packs, place)
                _require(places[chunk].size_bytes == min(CHUNK_BYTES, size_bytes - start), "bad chunk size")
                chunks.append(chunk)
            entries[path] = FileEntry(kind, mode, int(modified_ns), size_bytes, target, tuple(chunks))
    return entries, places


def corrupt(reason: object) -> CorruptData:
    """Return the error for stored data that cannot be used."""
    return CorruptData(f"the user's stored workspace is corrupt ({reason}); import the user again, or restore a backup")


def _place(packs: Mapping[str, Reference], fields: list[Any]) -> Place:
    place = Place(*fields)
    _require(0 <= place.offset < place.offset + place.size_bytes <= packs[place.pack].size_bytes, "bad place")
    return place


def _dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _require(condition: bool, problem: str) -> None:
    if not condition:
        raise ValueError(problem)


@contextmanager
def _decoding() -> Iterator[None]:
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError, StopIteration) as error:
        raise corrupt(error) from None
