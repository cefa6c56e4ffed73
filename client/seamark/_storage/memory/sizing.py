"""Keeps a rank's staging buffers within the room that ``host_plan`` gives them, as the state and the memory change."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping, Sequence
from typing import Any

from seamark._storage.host_plan import FULL, MOST_SLOTS, Need, Room, room_for
from seamark._storage.memory.budget import LONGEST_LOOK, MemoryBudget
from seamark._storage.memory.packing import Arrangement
from seamark._storage.memory.sharing import Role, TensorKey
from seamark._storage.memory.slots import SPARE
from seamark._torch.group import decide, own_rank

FIRST_SNAPSHOTS = 3
"""The snapshots after which it is known whether the script uses its gradients again."""
MORE_ROOM = 1.2
"""The factor by which a host's budget must grow before a lowered protection is planned again."""


class Sizing:
    """The number and the size of one rank's staging buffers.

    Args:
        budget: the memory budget of the rank's host.
        host: the name of that host.
        receivers: as for `room_for`.
        useful: the buffers with which no snapshot of this run would ever wait.

    Attributes:
        room: what all ranks have agreed on; None before the first snapshot.
        slots: the buffers that this rank may have. `give_way` lowers it before the ranks `agree` again.
        is_first: whether `size` is that of an early snapshot, which may have gradients that later ones leave out.
        keeps_growing: whether the state has outgrown its buffers several times.
        must_not_wait: whether each step needs its snapshot.
    """

    def __init__(self, budget: MemoryBudget, host: str, receivers: Sequence[int], useful: int) -> None:
        self._budget, self._host, self._receivers, self._useful = budget, host, receivers, useful
        self.room: Room | None = None
        self._largest = self._reserved = self._count = self._growths = self._available = 0
        self.is_first = self.keeps_growing = self.must_not_wait = self._is_outdated = False
        self._need = self._agreed = Need(host, 0, 0)
        self._wanted, self._looked_at = FULL, time.monotonic()
        self.slots = 0

    def measure(self, arrangement: Arrangement, roles: Mapping[TensorKey, Role]) -> None:
        """Adjusts `size` to the next snapshot."""
        if self.is_first:
            self._largest = self._reserved = 0
        self._count += 1
        self.is_first = self._count <= (FIRST_SNAPSHOTS if arrangement.gradient_bytes and not self._largest else 1)
        if self._reserved and arrangement.size > self._reserved * (1 + SPARE / 2):
            self._growths += 1
            self.keeps_growing = self._growths > 1
            self._reserved = arrangement.size + (arrangement.size // 8 if self.keeps_growing else 0)
        self._reserved = self._reserved or arrangement.size
        self._largest = max(self._largest, arrangement.size)
        assumed_away = arrangement.gradient_bytes if self.is_first else 0
        of_others = {at for key, at in arrangement.keys.items() if key in roles and roles[key].first != own_rank()}
        repeated = sum(arrangement.sizes[number] for number in of_others | arrangement.aliases)
        is_free = self.must_not_wait or not arrangement.is_large
        self._need = self._need._replace(
            stored=self._largest - assumed_away,
            mirrored=max(0, arrangement.mirrored - assumed_away),
            original=arrangement.state_bytes - repeated,
            slots=self._useful if is_free else min(self._wanted, self._useful),
        )
        is_as_agreed = self._need.stored <= self._agreed.stored * (1 + SPARE / 2)
        is_as_agreed &= self._need.mirrored <= self._agreed.mirrored + self._need.stored * SPARE
        self._is_outdated |= not is_as_agreed

    @property
    def size(self) -> int:
        """The bytes that each buffer should hold. A growing state gets a reserve, as far as there is room."""
        return max(self._largest, int(min(self._reserved, self._most)))

    @property
    def fits(self) -> bool:
        """Whether buffers of `size` bytes stay within the budget."""
        return self.slots > 0 and self._largest <= self._most * (1 + SPARE)

    @property
    def _most(self) -> float:
        return self._agreed.stored * self.room.headroom if self.room else 0

    def agree(self, group: Any) -> Room:
        """Asks the rule, with the needs of all ranks. Collective."""
        # The script's memory swings, so only pressure lowers the budget again.
        self._available = max(self._available, self._budget.available())
        most, cause = self._budget.concession[:2]
        if most is None or most >= self._available:
            most, cause = self._available, ""
        self._is_outdated = False
        self._agreed = self._need = self._need._replace(allowed=most, cause=cause)
        self.room = decide(self._agreed, lambda needs: room_for(needs, self._receivers), group)
        self.slots = self.room.slots
        return self.room

    def is_outdated(self) -> bool:
        """Returns whether the ranks have to `agree` again, because the state or the memory for it has changed."""
        if self.room and self.room.warning and time.monotonic() > self._looked_at + LONGEST_LOOK:
            self._looked_at = time.monotonic()
            self._is_outdated |= self._budget.available() > MORE_ROOM * self._available
        return self._is_outdated and self.room is not None

    def want_another(self) -> bool:
        """Notes that a snapshot has waited long for a buffer. Returns whether to `agree` on another one."""
        if self.room is None or self.room.slots < self._wanted or self._wanted == MOST_SLOTS:
            return False
        self._wanted += 1
        self._need = self._need._replace(slots=max(self._need.slots, min(self._wanted, self._useful)))
        return True

    def give_way(self, left: int, cause: str) -> None:
        """Lowers the host's budget for the rest of the run, because this rank can have only ``left`` buffers."""
        if self.room and self.room.slots:
            self.slots = min(left, self.slots, self.room.slots - 1)
            part = (self.slots + 0.5) / self.room.slots
            with contextlib.suppress(OSError):
                self._budget.lower(int(part * self.room.taken[self._host]), cause)
            self._is_outdated = True
