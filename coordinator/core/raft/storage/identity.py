"""The persistent identity of a master's data directory, stored in `identity.json`.

- **Cluster id.** It is part of the replicated state, but the peer handshake happens before a restarted master applies
  that state. It is copied here as soon as it is known. A cluster and one restored from its backup then reject each
  other, even with the same names and addresses.
- **Initial master ids.** Until the log changes the masters, the quorum depends only on these, so a master restarted
  with a different list could elect a second leader. A voting disk therefore keeps its list.
- **Disk id.** Generated randomly with the directory, so an emptied directory is a different disk.
- **Voter status**, with the log index of the promotion, because an older snapshot may name the previous disk. A new
  disk is a learner (protocol/voters.py). A directory with a vote file has lost nothing, so it is a voter even if this
  file is missing.
"""

from __future__ import annotations

import json
import secrets
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from coordinator.common.model.errors import ConfigError, CorruptData
from coordinator.common.runtime.files import write_durably
from coordinator.core.raft.storage.files import ADVICE
from coordinator.core.raft.storage.vote import VOTE_NAME

FILE_NAME = "identity.json"


def _random_disk_id() -> str:
    return secrets.token_hex(8)


class DiskIdentity:
    """The contents of `identity.json`. Every update is durable when it returns."""

    def __init__(self, directory: Path, new_disk_id: Callable[[], str] = _random_disk_id) -> None:
        """Load or create the file. Raises CorruptData if it is corrupt, and OSError if the disk fails."""
        self._path = directory / FILE_NAME
        self.cluster_id = ""
        """The id of the cluster to which this data directory belongs; empty until it is known."""
        self.masters: list[str] = []
        """Sorted ids of the initial masters. Empty until they are set."""
        self.disk_id = new_disk_id()
        self.is_voter = (directory / VOTE_NAME).exists()
        self.voter_from = 0
        """The applied log index at which this disk became a voter. Any state from that index on knows this disk."""
        try:
            content = self._path.read_bytes()
        except FileNotFoundError:
            self._store()
            return
        try:
            body = json.loads(content)
            checksum = body.pop("crc32")
            if checksum != _checksum(body):
                raise ValueError("checksum")
            self.cluster_id, self.disk_id, self.is_voter = body["cluster_id"], body["disk_id"], body["is_voter"]
            self.masters, self.voter_from = body["masters"], body["voter_from"]
        except ValueError, KeyError, TypeError, AttributeError:
            raise CorruptData(f"{self._path}, offset 0: corrupt identity file", ADVICE) from None

    def set_cluster_id(self, cluster_id: str) -> None:
        """Record the cluster id, ignoring "". Raises CorruptData if a different id is already recorded."""
        if cluster_id in ("", self.cluster_id):
            return
        if self.cluster_id:
            raise CorruptData(
                f"{self._path}: this directory belongs to cluster {self.cluster_id}, but its state to {cluster_id}",
                ADVICE,
            )
        self.cluster_id = cluster_id
        self._store()

    def set_masters(self, ids: Iterable[str], *, have_changed: bool = False) -> None:
        """Record the ids of the initial masters.

        A voting disk never changes its recorded list. Different `ids` raise ConfigError unless `have_changed`.
        """
        masters = sorted(ids)
        if masters == self.masters:
            return
        if self.is_voter and self.masters:
            if have_changed:
                return
            found = f"the configuration's masters are {', '.join(masters)}"
            known = f"the data directory {self._path.parent} belongs to a cluster of {', '.join(self.masters)}"
            advice = "restore the list, or set cluster.masters_changed if `clusterctl masters` has changed them"
            raise ConfigError([f"{found}, but {known}; editing the file does not change the masters: {advice}"])
        self.masters = masters
        self._store()

    def become_voter(self, index: int = 0) -> None:
        """Record the promotion to voter at applied index `index`."""
        self.is_voter, self.voter_from = True, index
        self._store()

    def _store(self) -> None:
        body: dict[str, Any] = {
            "cluster_id": self.cluster_id,
            "masters": self.masters,
            "disk_id": self.disk_id,
            "is_voter": self.is_voter,
            "voter_from": self.voter_from,
        }
        write_durably(self._path, json.dumps(body | {"crc32": _checksum(body)}).encode())


def _checksum(body: dict[str, Any]) -> int:
    return zlib.crc32(json.dumps(body, sort_keys=True).encode())
