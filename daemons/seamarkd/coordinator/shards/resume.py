"""What a run resumes from the previous run of the same name, and when it refuses to (docs/data/shards.md).

============================  =======================================  ===================
the previous run              ``--independent``                        any other job
============================  =======================================  ===================
failed, killed or cancelled   is resumed                               starts from zero
succeeded                     is resumed if its inputs are known       starts from zero
============================  =======================================  ===================

``--resume`` resumes in all cases, ``--no-resume`` in none. Ranks that communicate train a model, which goes back to its
last checkpoint: the shards that were done after it would be missing in the model. After a successful run, only known
inputs tell whether there is anything left to do.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from seamark._protocol.messages import Dataset, Resume
from seamarkd.common.jobs import stored_command
from seamarkd.coordinator.shards.ledger import Account, ShardRow, ShardState
from seamarkd.coordinator.shards.retry import Budgets

if TYPE_CHECKING:
    from seamark._protocol.messages import ShardDecision
    from seamarkd.coordinator.shards.records import SavedDataset

NO_RESUME = "--no-resume begins with nothing done"


class PreviousRun(Struct, frozen=True):
    """The previous run, as the database has it."""

    state: str
    datasets: list[SavedDataset]
    inputs: dict[str, str]
    """By data set: a fingerprint of its inputs, if there is one."""
    decisions: list[ShardDecision]
    previous_runs: list[str] = []
    """Submission ids of the previous run and the runs before it."""
    argv: list[str] = []
    """The script and arguments of the previous run."""


def resumed_datasets(earlier: PreviousRun, resume: Resume, *, independent: bool) -> list[SavedDataset]:
    """The data sets that the next run resumes, in the state in which it begins with them."""
    if resume == "never" or not (independent or resume == "always"):
        return []
    every = resumes_all(earlier.state, resume, independent=independent)
    return [reopened(dataset) for dataset in earlier.datasets if every or earlier.inputs.get(dataset.spec.name)]


def resumes_all(state: str, resume: Resume, *, independent: bool) -> bool:
    """Whether the next run resumes all data sets, also those whose inputs are not known."""
    return resume == "always" or (not resume and independent and state != "SUCCEEDED")


def reopened(saved: SavedDataset) -> SavedDataset:
    """A data set for the next run: DONE shards stay DONE, and all others may be leased at once.

    Checkpoints within shards still count. Batches that the script itself has reported as bad stay left out. Others are
    tried again, because the script may have been corrected; so are all batches of a quarantined shard. Retry budgets
    start from zero.
    """
    return replace(saved, rows=[row if row.state == ShardState.DONE else _pending(row) for row in saved.rows])


def _retry_batches(known: Account, *, all_of_them: bool) -> Account:
    """Lifts the quarantine of batches so that they are retried. The shard resumes from the first of them."""
    tried = known.budgets.tried
    called_bad = [batch for batch in tried if batch.quarantined and not batch.processes and not all_of_them]
    bad_batches = {batch.batch for batch in called_bad}
    bad_samples = {batch.samples for batch in called_bad}
    again = [span for span in known.left_out if (span.start, span.stop) not in bad_samples]
    return replace(
        known,
        skip=[batch for batch in known.skip if batch in bad_batches],
        left_out=[span for span in known.left_out if (span.start, span.stop) in bad_samples],
        progress=min([known.progress, *(span.batch for span in again)]),
        samples=min([known.samples, *(span.start for span in again)]),
    )


def _pending(row: ShardRow) -> ShardRow:
    account = b""
    if row.account:
        known = msgspec.json.decode(row.account, type=Account)
        budgets = Budgets(batch_size_scale=known.budgets.batch_size_scale)
        known = _retry_batches(known, all_of_them=row.state == ShardState.QUARANTINED)
        known = replace(known, budgets=budgets, excluded=[], member="", not_before=-1.0, failed_at=known.progress)
        account = msgspec.json.encode(known)
    return replace(row, state=ShardState.PENDING, consumer="", account=account)


def count_done(saved: SavedDataset) -> int:
    """The number of DONE shards."""
    return len(saved.done) + sum(row.state == ShardState.DONE for row in saved.rows)


def may_change(saved: SavedDataset, state: str, resume: Resume) -> bool:
    """Whether a data set with another description starts from zero, because no unfinished work would be lost."""
    return count_done(saved) == 0 or (state == "SUCCEEDED" and not resume)


def difference(before: Dataset, inputs_before: str, now: Dataset, inputs: str) -> str:
    """What has changed in the description of a data set; empty if nothing has.

    Inputs without a fingerprint count as unchanged.
    """
    found = [
        f"{name} was {_value(name, getattr(before, name))} and is {_value(name, getattr(now, name))}"
        for name in ("size", "shard_size", "shuffle_seed", "epochs")
        if getattr(before, name) != getattr(now, name)
    ]
    if inputs and inputs_before and inputs != inputs_before:
        of_files = " files (" in inputs and " files (" in inputs_before
        what = " (their order, names, sizes or times differ)" if of_files else ""
        found.append(f"its inputs were {inputs_before} and are {inputs}{what}")
    return ", ".join(found)


def _value(name: str, value: int) -> object:
    return None if name == "shuffle_seed" and value < 0 else value


def refusal(before: SavedDataset, changed: str) -> str:
    """Why a run can't resume an unfinished data set that has another description now."""
    return (
        f"data set {before.spec.name}: {changed}, and {count_done(before)} of {before.spec.total} shards were done "
        f"before that by the previous run: undo the change, or {NO_RESUME}"
    )


def notice(earlier: PreviousRun, datasets: list[SavedDataset], argv: list[str]) -> str:
    """Tells the user what a run with this script and these arguments resumes."""
    # Other arguments may, for example, name another output directory.
    others = "" if stored_command(argv) == stored_command(earlier.argv) else ", with other arguments"
    before = f"the previous run of this name ({earlier.state.lower()}{others})"
    counts = [(dataset.spec.name, count_done(dataset), dataset.spec.total) for dataset in datasets]
    if all(done == total for _, done, total in counts):
        whole = ", ".join(
            f"{'the only shard' if total == 1 else f'all {total} shards'} of data set {name}"
            for name, _, total in counts
        )
        return f"{before} has done {whole}: if nothing has changed, nothing is left to do; {NO_RESUME}"
    parts = ", ".join(f"{done} of {total} shards of data set {name}" for name, done, total in counts)
    return f"resumes {before}: {parts} are done; {NO_RESUME}"


def first_run(copies: str) -> str:
    """Tells a user who may expect a previous run that there is none, because the name may be mistyped."""
    where = f"{copies} has no records of a run of this name" if copies else "no run of this name is known here"
    return f"{where}: this one begins with no shard done"


def not_resumed(earlier: PreviousRun, resume: Resume, *, independent: bool) -> str:
    """Tells the user that no shards of the previous run are resumed, and why; empty if shards play no part."""
    state = earlier.state
    if not earlier.datasets and resumes_all(state, resume, independent=independent):
        return f"the previous run of this name ({state.lower()}) had started no shards, so there are none to resume"
    if not earlier.datasets:
        # A training run resumes from its checkpoint directory, regardless of the job's name.
        return ""
    return (
        f"the previous run of this name ({state.lower()}) is forgotten, with its incidents and the records of "
        "its shards: this one begins with nothing done; another --name keeps them, and --resume continues from them"
    )


def highest_id(saved: list[SavedDataset], decisions: list[ShardDecision]) -> int:
    """The highest id in these records. The coordinator has to give higher ones."""
    leases = [max((lease_id for _, lease_id in dataset.done), default=0) for dataset in saved]
    leases += [max((row.lease_id for row in dataset.rows), default=0) for dataset in saved]
    return max([0, *leases, *(dataset.number for dataset in saved), *(decision.number for decision in decisions)])


class PreviousDatasets:
    """The data sets of the previous run. Each is resumed when a rank opens it."""

    def __init__(self) -> None:
        self._saved: dict[str, SavedDataset] = {}
        self.unopened: dict[str, bool] = {}
        """For each data set that no rank has opened yet, whether its description may change (see ``may_change``)."""
        self.inputs: dict[str, str] = {}
        """By data set of this run: a fingerprint of its inputs."""
        self.refusal = ""
        """Why this run can't resume the previous run."""
        self.notice = ""
        """Tells the user that a data set starts from zero."""

    def prepare(self, datasets: Iterable[SavedDataset], unopened: dict[str, bool], inputs: dict[str, str]) -> None:
        """Stores the previous run's data sets that no rank has opened yet."""
        self.inputs = dict(inputs)
        self._saved = {dataset.spec.name: dataset for dataset in datasets if dataset.spec.name in unopened}
        self.unopened = {name: unopened[name] for name in self._saved}

    def refuse(self, spec: Dataset, inputs: str, *, opened: bool) -> str:
        """Why a rank can't open a data set with this description; empty if it can. Another rank may have opened it."""
        saved, known = self._saved.get(spec.name), self.inputs.get(spec.name, "")
        if saved is not None and not self.unopened[spec.name]:
            if changed := difference(saved.spec, known, spec, inputs):
                self.refusal = refusal(saved, changed)
                return self.refusal
        elif opened and inputs and known and inputs != known:
            return (
                f"data set {spec.name}: this rank finds other inputs than the rank that opened it first: have they "
                "changed since, or do the copies on its host have different modification times?"
            )
        return ""

    def take(self, spec: Dataset, inputs: str) -> tuple[SavedDataset | None, str]:
        """Opens a data set: its state in the previous run, if there is one, and what has changed since."""
        saved, known = self._saved.pop(spec.name, None), self.inputs.get(spec.name, "")
        self.unopened.pop(spec.name, None)
        changed = difference(saved.spec, known, spec, inputs) if saved is not None else ""
        if changed:
            self.notice = f"data set {spec.name}: {changed} since the previous run: it begins with nothing done"
        if saved is not None or inputs:
            self.inputs[spec.name] = inputs if changed else inputs or known
        return saved, changed
