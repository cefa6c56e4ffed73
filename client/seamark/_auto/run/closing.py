"""Removes the runs whose scripts have ended, or marks them as finished, once their job has succeeded.

Until then a run can be resumed, because Python's exit and the rest of a shell command may still fail. So the last rank
leaves an order in the job's memory, and the host's fork server runs this module as a program after a success.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys

import msgspec

from seamark._auto.files.versions import remove_first_reads
from seamark._auto.record import directory, finished, names
from seamark._auto.sync import compile_cache, lists
from seamark._base.environment import ADDRESS, ALONE, STAND_IN
from seamark._base.urls import is_url
from seamark._checkpoint_files.saving import writing
from seamark._engine.pruning import keep_only
from seamark._objects.archive import JOBS
from seamark._objects.credentials import access_to
from seamark._objects.locations import store_at
from seamark._worker.connection.notices import report_found, tell_user
from seamark._worker.host.host_memory import CLOSING_ORDER, HostMemory, host_memory


class ClosingOrder(msgspec.Struct):
    """What becomes of the run in the directory ``run`` when its job has succeeded.

    Attributes:
        job: that job, as the run's record names it.
        states: the directories of its training loops, in order.
        roots: those of its record.
        is_kept: whether the finished run stays.
        step: the last step of its last training loop; None if an earlier job has trained that.
        dead_ends: the numbers of the training loops from whose final states no other run can continue.
        owners, access: the job's labels in object storage, and the variables with its keys.
    """

    run: str
    job: str
    states: list[str]
    roots: dict[str, str]
    is_kept: bool = False
    step: int | None = None
    dead_ends: list[int] = []
    owners: dict[str, str] = {}
    access: dict[str, str] = {}

    @property
    def states_elsewhere(self) -> list[str]:
        """The states that are not in the run's directory, such as those in a trainer's output directory."""
        return [state for state in self.states if not names.is_below(state, self.run)]


def close_after_success(order: ClosingOrder, memory: HostMemory | None) -> None:
    """Leaves ``order`` in the job's ``memory``. Without daemons, the exit of this process ends the job."""
    if memory is None or ADDRESS not in os.environ or ALONE in os.environ:
        _close(order)
        return
    order.owners = dict(JOBS)
    if url := next(filter(is_url, (order.run, *order.states)), ""):
        order.access = access_to(url, os.environ)
    try:
        area = memory.area(f"{CLOSING_ORDER}{names.checksum(order.run):08x}")
        with area.locked():
            # Unlike msgspec, the json module accepts file names that are not valid UTF-8.
            area.write_header(json.dumps(msgspec.to_builtins(order)).encode())
        if STAND_IN in os.environ:
            # The shell goes on, and a later job leaves this script out.
            for state in order.states:
                report_found(state, max(directory.saved_steps(state), default=None), is_final=True)
    except OSError as error:
        directory.tell_of_remains(error)


def _close(order: ClosingOrder) -> None:
    if order.is_kept and _keep(order):
        return
    if directory.remove_finished(order.run, order.states, order.roots):
        for state in order.states:
            report_found(state, None)


def _keep(order: ClosingOrder) -> bool:
    """Marks a run as finished, and deletes what only served to resume it. Returns False if it has to be removed."""
    try:
        directory.check_owner(order.states)
        # The next run of a trainer must not find this state in its output directory.
        for path in filter(directory.exists, (*order.states_elsewhere, order.run)):
            finished.mark(path)
    except OSError as error:
        if not store_at(order.run):
            tell_user(f"the run has finished, but can't be kept: {error}")
            return False
        directory.tell_of_remains(error)
        return True
    with contextlib.suppress(OSError), writing():
        _tidy(order)
    return True


def _tidy(order: ClosingOrder) -> None:
    step = None
    for number, state in enumerate(order.states):
        final = f"{order.run}/final-{number + 1}"
        place = final if directory.saved_steps(final) else state
        step = max(directory.saved_steps(place), default=None)
        earlier = sorted(directory.saved_steps(state) - ({step} if place == state else set()))
        to_continue = earlier[-1:] if number in order.dead_ends else []
        if place != state:
            keep_only(state, to_continue)
            report_found(state, None)
        if step is not None:
            keep_only(place, [step, *(to_continue if place == state else ())])
        report_found(place, step)
    if order.step is not None and (step is None or step < order.step or not order.step):
        kept = "no checkpoint" if step is None else f"the checkpoint of step {step}"
        tell_user(f"the state after the last step was not saved, so the finished run has {kept}")
    for shelf in lists.shelves_of(order.run):
        shelf.keep_only_newest()
    compile_cache.remove(order.run)
    remove_first_reads(order.run)


def main() -> int:
    """Carries out the orders in the memory of a job that has succeeded."""
    memory = host_memory()
    for header in memory.headers(CLOSING_ORDER) if memory else ():
        order = msgspec.convert(json.loads(header), ClosingOrder)
        JOBS.update(order.owners)
        os.environ.update(order.access)
        # Another job of the same command may have taken the run since its last rank has exited. This job's own
        # helpers, such as the fork server of a loader's workers, may still be exiting with the lock.
        if not directory.is_in_use(order.run, other_than=order.job):
            _close(order)
    return 0


if __name__ == "__main__":
    sys.exit(main())
