"""Derive the next version of a workspace from an earlier one. Pure.

Only the changed entries are counted, and only the pages around them are encoded. The rest is copied in bulk.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Set

from coordinator.features.blobs.reference import Reference
from worker_agent.runtime.workspace.manifest import FileEntry, Index, Manifest, Page, Place, encode_pages


class Draft:
    """The next version. Call `change`, `move` if needed, `place_pages` and `finish`, in that order."""

    def __init__(self, parent: Manifest) -> None:
        index = parent.index or _count(parent)
        self.entries = parent.entries.copy()
        self.places = parent.places.copy()
        self.live_bytes = Counter(index.live_bytes)
        """How much of each pack is in use."""
        self.pages = index.pages
        self._uses = index.uses.copy()
        self._old_pages = parent.pages
        self._paths: list[str] = []

    def change(self, changes: Mapping[str, FileEntry | None], places: Mapping[str, Place]) -> None:
        """Add, replace or remove entries. `places` has their chunks."""
        changed = sorted(changes)  # This keeps `entries` nearly in order, and so quick to sort.
        replaced = [self.entries[path] for path in changed if path in self.entries]
        for path in changed:
            entry = changes[path]
            if entry:
                self.entries[path] = entry
                self._use(entry.chunks, places)
            else:
                self.entries.pop(path, None)
        for entry in replaced:
            self._release(entry.chunks)
        self._paths = sorted(self.entries)
        self._encode(kept=[page for page in self.pages if not _span(changed, page)])

    def paths_in(self, packs: Set[str]) -> list[str]:
        """Return the paths that may have a chunk in one of these packs."""
        pages = [page for page in self.pages if not page.packs.isdisjoint(packs)]
        return sorted({self._paths[position] for page in pages for position in _span(self._paths, page)})

    def move(self, packs: Set[str], places: Mapping[str, Place]) -> None:
        """Give new places to chunks that were in these packs."""
        for name, place in places.items():
            self._place(name, place)
        self._encode(kept=[page for page in self.pages if page.packs.isdisjoint(packs)])

    def place_pages(self, places: Mapping[str, Place]) -> None:
        """Replace the parent's pages with `pages`, whose places these are."""
        self._use(places.keys() - self._old_pages.keys(), places)
        self._release(self._old_pages.keys() - places.keys())
        for name, place in places.items():
            if self.places[name] != place:
                self._place(name, place)

    def used_packs(self) -> list[str]:
        """Return the names of the packs that the version needs."""
        return sorted(name for name, size_bytes in self.live_bytes.items() if size_bytes)

    def finish(self, root: str, packs: dict[str, Reference], program_version: str) -> Manifest:
        """Return the version, whose root has been stored."""
        return Manifest(
            root=root,
            entries=self.entries,
            places=self.places,
            packs=packs,
            pages={page.name: page.data for page in self.pages},
            program_version=program_version,
            index=Index(uses=self._uses, live_bytes=+self.live_bytes, pages=self.pages),
        )

    def _encode(self, kept: Iterable[Page]) -> None:
        self.pages = list(encode_pages(self._paths, self.entries, self.places, kept))

    def _use(self, names: Collection[str], places: Mapping[str, Place]) -> None:
        for name in names:
            if name not in self._uses:
                self._place(name, places[name])
            self._uses[name] = self._uses.get(name, 0) + 1

    def _release(self, names: Collection[str]) -> None:
        for name in names:
            self._uses[name] -= 1
            if not self._uses[name]:
                del self._uses[name]
                self._unplace(name)

    def _place(self, name: str, place: Place) -> None:
        self._unplace(name)
        self.places[name] = place
        self.live_bytes[place.pack] += place.size_bytes

    def _unplace(self, name: str) -> None:
        place = self.places.pop(name, None)
        if place:
            self.live_bytes[place.pack] -= place.size_bytes


def _count(manifest: Manifest) -> Index:
    """Return the index of a version that was downloaded. It has no pages, so the next version encodes all."""
    uses = Counter(chunk for entry in manifest.entries.values() for chunk in entry.chunks)
    uses.update(manifest.pages.keys())
    live_bytes = Counter[str]()
    for place in manifest.places.values():
        live_bytes[place.pack] += place.size_bytes
    return Index(uses=dict(uses), live_bytes=live_bytes, pages=[])


def _span(paths: list[str], page: Page) -> range:
    """Return the positions of the sorted paths that lie between a page's first line and the next page's, inclusive."""
    end = bisect_right(paths, page.following.path) if page.following else len(paths)
    return range(bisect_left(paths, page.first.path), end)
