"""Consistent hashing: a ring that ranks the workers for each position.

A worker has tokens in proportion to its weight. Token i of worker w is at XXH3-64("w#i"), and a position prefers the
owners of the tokens that follow it clockwise. Adding or removing a worker only affects positions next to its tokens
(Karger et al. 1997). The order of the members does not matter.

With 256 tokens, shares vary by about 1/sqrt(256) = 6%. Bounded loads (Mirrokni, Thorup and Zadimoghaddam 2018) correct
this by skipping full workers. The caller tracks loads; see `projection.py`.

A shard's position is the hash of its `lo`, which spreads adjacent ranges around the ring. The lower half of a split and
the result of a merge keep their position, so a split alone causes no move.

A worker's failure domain is its zone, or its machine if it has no zone.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain
from math import fsum

from xxhash import xxh3_64_intdigest

from coordinator.common.model import HASH_SPACE

HASH_MASK = HASH_SPACE - 1
TOKENS_MAX = 1 << 20
"""Token limit per ring (about 40 MB). Above it, every worker's token count is scaled down."""
TOKENS_PER_WEIGHT = 256


@dataclass(frozen=True, slots=True, order=True)
class RingMember:
    """A worker on the ring. `weight` must be positive."""

    id: str
    zone: str = ""
    weight: float = 1.0
    first_worker: str = ""

    @property
    def machine(self) -> str:
        """The id of the worker's machine, which is the id of the first worker on it, as in `Node.machine`."""
        return self.first_worker or self.id

    @property
    def domain(self) -> str:
        """The failure domain. The NUL prefix keeps worker ids from colliding with zone names."""
        return self.zone or f"\0{self.machine}"


def shard_position(lo: int) -> int:
    """Return the position of the shard whose range starts at `lo`."""
    return xxh3_64_intdigest(lo.to_bytes(8, "little"))


def name_position(name: str) -> int:
    """Return the position of a named object, such as a cron job."""
    return xxh3_64_intdigest(name.encode())


@lru_cache(maxsize=4_096)
def _member_tokens(member_id: str, count: int) -> tuple[int, ...]:
    """Return a worker's sorted tokens. Cached because every membership change rebuilds the ring."""
    return tuple(sorted(xxh3_64_intdigest(f"{member_id}#{number}".encode()) for number in range(count)))


class Ring:
    """An immutable ring. Raises ValueError for a duplicate id or a weight that is not positive."""

    def __init__(self, members: Iterable[RingMember]) -> None:
        self.members = tuple(sorted(members))
        if len({member.id for member in self.members}) != len(self.members):
            raise ValueError("two members of a ring have the same id")
        for member in self.members:
            if not member.weight > 0:
                raise ValueError(f"worker {member.id} has weight {member.weight}; the weight must be above 0")
        weight_sum = fsum(member.weight for member in self.members)
        per_weight = min(TOKENS_PER_WEIGHT, TOKENS_MAX / weight_sum) if self.members else TOKENS_PER_WEIGHT
        self._build([(member.id, max(1, round(member.weight * per_weight))) for member in self.members])

    def _build(self, counts: list[tuple[str, int]]) -> None:
        self._own = {member_id: _member_tokens(member_id, count) for member_id, count in counts}
        tokens = list(chain.from_iterable(self._own.values()))
        owners = list(chain.from_iterable([member_id] * len(own) for member_id, own in self._own.items()))
        # The sort is stable and members are ordered by id, so ties break the same way in every process.
        order = sorted(range(len(tokens)), key=tokens.__getitem__)
        self._tokens = [tokens[index] for index in order]
        self._owners = [owners[index] for index in order]

    def __len__(self) -> int:
        return len(self.members)

    def subset(self, ids: Collection[str]) -> Ring:
        """Return a ring of only the given members, with their tokens unchanged."""
        ring = Ring.__new__(Ring)
        ring.members = tuple(member for member in self.members if member.id in ids)
        ring._build([(member.id, len(self._own[member.id])) for member in ring.members])
        return ring

    def first(self, position: int, accepts: Callable[[str], bool]) -> tuple[int, str] | None:
        """Return (distance, worker) for the first accepted worker clockwise, or None."""
        tokens, owners = self._tokens, self._owners
        start = bisect_left(tokens, position)
        for indices in (range(start, len(tokens)), range(start)):
            for index in indices:
                if accepts(owners[index]):
                    return (tokens[index] - position) & HASH_MASK, owners[index]
        return None

    def distance(self, position: int, member_id: str) -> int:
        """Return the clockwise distance to the worker's next token. Smaller is preferred."""
        own = self._own[member_id]
        index = bisect_left(own, position)
        return (own[index if index < len(own) else 0] - position) & HASH_MASK
