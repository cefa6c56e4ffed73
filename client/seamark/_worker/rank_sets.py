"""Which processes below the workers of a host count as ranks, and whose snapshots they get. These rules are pure.

A *set* is the ranks of one process group, or a single process without a group. A command may start several sets in
turn, as a shell script with two trainings does. After a fault it starts them all again, so a set is known by its
number. Sets that train at the same time have no such order.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

SIDE_PROCESS = "a rank has started its process, which is therefore no rank itself"
SIDE_BY_SIDE = (
    "the command runs several trainings at the same time, which can't be told apart after a fault: start a job for each"
)


class RankSets(msgspec.Struct, frozen=True):
    """What the host's memory knows of them.

    Attributes:
        generation: of the job, in which the next four were written.
        number: of the latest set, from 1.
        token: what its ranks have in common.
        pids: those of its ranks on this host.
        starts: how many processes of each kind have started.
        commands: by number, a checksum of the arguments of the set that has left snapshots.
        are_side_by_side: whether two sets of this job have ever trained at the same time.
    """

    generation: int = -1
    number: int = 0
    token: str = ""
    pids: tuple[int, ...] = ()
    starts: dict[int, int] = {}
    commands: dict[int, int] = {}
    are_side_by_side: bool = False

    def now(self, generation: int, living: Collection[int]) -> RankSets:
        """Returns the rank sets for ``generation``, without the processes that have exited."""
        if generation != self.generation:
            return RankSets(generation, commands=self.commands, are_side_by_side=self.are_side_by_side)
        return replace(self, pids=tuple(pid for pid in self.pids if pid in living))

    def number_for(self, token: str) -> int:
        """Returns the number of the set that a process with ``token`` would join, or 0 if it cannot be a rank now."""
        if self.are_side_by_side or (self.pids and token != self.token):
            return 0
        return self.number + (token != self.token)

    def admit(self, token: str, pid: int, ancestors: Collection[int], command: int) -> tuple[RankSets, str]:
        """A training begins in a process. Returns what is known then, and why the process is no rank, if it is none."""
        if not (number := self.number_for(token)):
            if any(rank in ancestors for rank in self.pids):
                return self, SIDE_PROCESS
            return replace(self, are_side_by_side=True), SIDE_BY_SIDE
        commands = self.commands if number == self.number else self.commands | {number: command}
        return replace(self, number=number, token=token, pids=(*self.pids, pid), commands=commands), ""

    def outdated(self, number: int, command: int) -> list[int]:
        """The sets whose snapshots have to go when a new one begins.

        A restarted command may leave out the trainings that it has finished, and then the numbers shift. So only one
        set has snapshots, and a later set must have the same arguments as before. The first one may have others, such
        as a directory with the time in its name.
        """
        is_another = number > 1 and self.commands.get(number) != command
        return list(range(1, number + is_another))
