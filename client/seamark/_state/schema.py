"""The format of a *packed state*, which snapshots, checkpoints and transfers between ranks all have.

It is a dict of tensors and builtin values. Each object of the script has its own name as its key. Seamark's keys begin
with a space: a field of `Metadata` has its name with spaces in the place of the underscores. These keys are stored, so
none is ever renamed, and all are optional.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict, Unpack, cast

import msgspec

if TYPE_CHECKING:
    import torch

PackedState = dict[str, Any]

Shard = tuple[int, ...]
"""A part of the model: the place of a rank among those that share one; empty for a whole model."""

PackedPosition = tuple[Any, ...]
"""The fields of a `Position`."""

BUFFERS = " buffers"
"""Behind the name of a model: its buffers."""

OFFSETS = " offsets"
"""Behind the name of a model: for each parameter, where this part of it begins."""

OPTIMIZED = " parameters"
"""Behind the name of an optimizer: the model and the name of each of its parameters, in order."""

LARGE_VARIABLES = "large tensors of the variables"
"""The key of those that are too large for ``Metadata.variables``, of which each part has that of all its ranks."""

WITHOUT_MODEL = " without a model"
"""Behind the name of an optimizer: its parameters that no model has."""


class Content(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Stands for the bytes of a tensor. ``from_gpu`` says how ``checksums.py`` computes the checksum."""

    size: int
    checksum: int
    from_gpu: bool = False


class Position(NamedTuple):
    """Where the next batch of a loader begins. It is saved as a tuple, so new fields come last.

    Attributes:
        epoch: counted from 0.
        taken: the batches that were taken in this epoch.
        total: the batches that were taken in all epochs.
        loader: None, except in the positions that ``legacy`` reads.
        generator: the first seed of the loader's random number generator, if it has one.
        states: by ``taken``, the loader's own state at the begin of the epoch, and its two latest ones.
        digests: by ``taken``, those of the epoch's first batch and of the latest ones.
        rank: whose position it is.
        division: the fields of a ``positions.Division``.
        random_numbers: without a seed, the states of the generators at the begin of the epoch.
        before_last: None, except in the positions that ``legacy`` reads.
        draws: without a seed, by ``taken``, the generators before the latest batches that have drawn from them.
        is_last_unused: whether the last batch has to be given again.
        counters: the loader's counters and own generators at the begin of the epoch (``loaders/counters.py``).
        passes: those over DataLoaders that the epoch has made (``loaders/passes.py``).
    """

    epoch: int = 0
    taken: int = 0
    total: int = 0
    loader: Any = None
    generator: int | None = None
    states: dict[int, Any] = {}  # noqa: RUF012 - it is replaced, never changed
    digests: dict[int, int] = {}  # noqa: RUF012
    rank: int | None = None
    division: tuple[Any, ...] = ()
    random_numbers: dict[str, Any] | None = None
    before_last: dict[str, Any] | None = None
    draws: dict[int, dict[str, Any]] = {}  # noqa: RUF012
    is_last_unused: bool = False
    counters: dict[str, Any] | None = None
    passes: tuple[int, dict[int, dict[str, Any]]] | None = None


class Metadata(TypedDict, total=False):
    """What Seamark saves beside the objects of the script."""

    # --- of all trainings ---
    flags: dict[str, bool]
    """Where the script has changed ``training`` or ``requires_grad``."""
    first_settings: dict[str, str]
    """The hyperparameters and schedules with which the training began."""
    on_a_GPU: dict[str, list[str]]
    """By name, which tensors of the objects other than models were on a GPU."""
    changed_in_place: list[tuple[Any, ...]]
    """The paths of the tensors in dicts, lists and optimizers' settings that the script has never replaced."""
    replacing_optimizers: list[str]
    """The names of the optimizers that have replaced a tensor they held before training started."""
    generators: tuple[int, int, dict[str, Any]]
    """The rank, the number of ranks, and the states of that rank's global generators, unless Seamark seeds them."""
    own_positions: list[PackedPosition]
    """This rank's position in each loader of ``data()``."""
    workers: list[tuple[Any, ...]]
    """The persistent workers of all other loaders (``loaders/process_loaders.py``)."""

    # --- on the disk ---
    parts: list[Shard]
    """By rank, the part that it had."""
    attempt: str | None
    """Equal in all parts that belong together. A whole model may have none."""
    differing: list[str]
    """The large objects that differ by rank without a device mesh. With any, only the same ranks can continue."""
    by_rank: dict[int, PackedState]
    """For each rank of this part, the small objects that differ between the ranks."""

    # --- of seamark.track and --auto-resume ---
    objects: str
    """JSON with the class of each object, the whole shape of each parameter, and what an export needs of each model."""
    gradients: dict[str, Any]
    """By the full names of parameters, the gradients that the next step adds to. A sparse one is a tuple."""
    buckets: list[list[list[int]]]
    """For each DistributedDataParallel, the numbers of the parameters in its buckets."""
    gathering_hooks: list[bool]
    """For each of Megatron's that gathers the weights in the forward pass, whether its hooks for that are on."""
    variables: dict[str, Any]
    """What has changed in the script's variables, and in the objects beside their states (``variables``)."""
    levels: list[dict[str, Any]]
    """The script's own loops that are running, from the outside in (``integrations/own_loops``)."""
    loop_without_optimizer: str
    """The site of the loop in which each backward pass counts as an update."""
    endless_passes: list[dict[str, Any]]
    """The loaders that keep one iterator for all epochs (``loaders/endless.py``)."""
    logs: dict[str, int]
    """The sizes of the text files that the script is writing."""
    taken_at: float
    """The time of the snapshot, which tells the script's earlier files from its later ones."""
    position_in_the_epoch: PackedPosition | None
    """The position in the epoch of the loader whose batches drive the steps."""
    place: tuple[Any, ...]
    """The fields of a ``LoopPlace``."""
    begin_of_the_epoch: dict[str, Any] | None
    """The generators and small objects with which the epoch began, and under "entry" those of its inner loop."""
    loop: tuple[bool, dict[str, Any]]
    """Whether a framework's training has ended, and the counters of its loop."""
    frozen_weights: tuple[Any, ...] | None
    """Enough of the weights that are left out to tell whether a new process has the same ones."""
    unchanged: dict[str, dict[str, int]]
    """By entry and name, the checksums of the tensors that a custom loop has left out (``unchanged.py``)."""
    failures: tuple[Any, ...]
    """The fields of ``Failures``, by which a later job chooses its intervals."""

    # --- of call.live ---
    seeds: tuple[Any, ...]
    """The fields of ``Seeds``."""
    positions: tuple[int, list[list[PackedPosition]]] | None
    """A step, and each rank's positions at its begin."""
    workers_of_ranks: list[list[tuple[Any, ...]]]
    """By rank, its ``workers``."""
    of_each_rank: dict[str, list[torch.Tensor | None]]
    """By name and rank, the bytes of the small objects that differ by rank."""
    stopped_in_the_commit: bool
    """Whether ranks have ended before the code after the commit."""


KEYS = {field: " " + field.replace("_", " ") for field in Metadata.__annotations__}


def entries(**fields: Unpack[Metadata]) -> PackedState:
    """Returns the given metadata fields under the keys that they have in a packed state."""
    return {KEYS[field]: value for field, value in fields.items()}


def metadata(state: Mapping[str, Any]) -> Metadata:
    """The fields that a packed state has."""
    return cast(Metadata, {field: state[key] for field, key in KEYS.items() if key in state})
