"""Pure rules for which subprocesses of a host's workers count as ranks, and which snapshots they restore.

A *set* is the ranks of one process group, or a single process without a group. A command may start several sets in
sequence, such as a shell script with two training runs. A set is identified by its sequence number, which stays the
same after a failure. Sets that train concurrently have no such order.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

SIDE_PROCESS = "it runs in a subprocess of a rank, which is not a rank itself"
SIDE_BY_SIDE = (
    "the command has several training runs at the same time, which can't be told apart after a failure: "
    "start a job for each"
)


class RankSets(msgspec.Struct, frozen=True):
    """The record of a job's rank sets, which is stored in host memory.

    Attributes:
        generation: the job generation in which ``number``, ``token``, ``pids`` and ``starts`` were written.
        number: the sequence number of the latest set, from 1.
        token: the id that the ranks of the latest set share.
        pids: the process ids of that set's ranks on this host.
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
        """Registers a process that starts a run.

        Returns the updated record, and the reason why the process can't be a rank, which is empty if it can.
        """
        if not (number := self.number_for(token)):
            if any(rank in ancestors for rank in self.pids):
                return self, SIDE_PROCESS
            return replace(self, are_side_by_side=True), SIDE_BY_SIDE
        commands = self.commands if number == self.number else self.commands | {number: command}
        return replace(self, number=number, token=token, pids=(*self.pids, pid), commands=commands), ""

    def outdated(self, number: int, command: int) -> list[int]:
        """Returns the sets whose snapshots must be dropped when set ``number`` starts.

        A restarted command may skip the runs that it has finished, which shifts the numbers. So only one set keeps
        snapshots, and a later set must have the same arguments as before. The first set's arguments may change, for
        example if a directory name contains a timestamp.
        """
        is_another = number > 1 and self.commands.get(number) != command
        return list(range(1, number + is_another))
