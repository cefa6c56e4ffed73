"""The format of a *packed state*, which snapshots, checkpoints and transfers between ranks all have.

It is a dict of tensors and builtin values. Each object of the script has its own name as its key. Seamark's keys begin
with a space: a field of `Metadata` has its name with spaces in the place of the underscores. Which of them a state has
depends on the kind of its loop. A change of their form needs a new `VERSION`, and a migration in ``_migrations``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict, Unpack, cast

import msgspec

if TYPE_CHECKING:
    import torch

VERSION = 1

PackedState = dict[str, Any]

Shard = tuple[int, ...]
"""Identifies a model shard by its coordinates in the sharded mesh dimensions; empty for an unsharded model."""

PackedPosition = tuple[Any, ...]
"""The fields of a `Position`."""

BUFFERS = " buffers"
"""The suffix on a model's name for the key that holds its buffers."""

OFFSETS = " offsets"
"""The suffix on a model's name for the key that holds this shard's offset in each parameter."""

OPTIMIZED = " parameters"
"""The suffix on an optimizer's name for the key that lists the model and name of each of its parameters, in order."""

LARGE_VARIABLES = "large tensors of the variables"
"""The key for tensors that are too large for ``Metadata.variables``, which a shard stores for each of its ranks."""

WITHOUT_MODEL = " without a model"
"""The suffix on an optimizer's name for the key that holds its parameters that belong to no model."""


class Content(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The size and checksum of a tensor's bytes. ``from_gpu`` selects the algorithm in ``checksums.py``."""

    size: int
    checksum: int
    from_gpu: bool = False


class FlatPiece(NamedTuple):
    """The part of a weight that a rank's optimizer keeps in a flat partition, as DeepSpeed's ZeRO does.

    Attributes:
        shape: that of the whole weight.
        partition: an index in the optimizer's entry "weights".
        start, length: the elements of that partition.
        offset: where they begin in the flattened weight.
    """

    shape: list[int]
    partition: int
    start: int
    length: int
    offset: int


class Position(NamedTuple):
    """Where the next batch of a loader begins. It is saved as a tuple.

    Attributes:
        epoch: counted from 0.
        taken: the batches that were taken in this epoch.
        total: the batches that were taken in all epochs.
        generator: the first seed of the loader's random number generator, if it has one.
        states: the loader's state at the start of the epoch and its two latest states, keyed by ``taken``.
        digests: checksums of the epoch's first batch and its latest batches, keyed by ``taken``.
        rank: whose position it is.
        division: the fields of a ``positions.Division``; None if it is not known.
        random_numbers: without a seed, the RNG state at the start of the epoch.
        draws: without a seed, the RNG state before each recent batch that used an RNG, keyed by ``taken``.
        is_last_unused: whether the last batch has to be given again.
        counters: the loader's counters and private RNGs at the start of the epoch (``loaders/counters.py``).
        passes: the state of the epoch's passes over DataLoaders (``loaders/passes.py``).
        keeps_batches: whether the iterable repeats earlier batches that no pass knows to be kept.
    """

    epoch: int = 0
    taken: int = 0
    total: int = 0
    generator: int | None = None
    states: dict[int, Any] = {}  # noqa: RUF012 - it is replaced, never changed
    digests: dict[int, int] = {}  # noqa: RUF012
    rank: int | None = None
    division: tuple[Any, ...] | None = None
    random_numbers: dict[str, Any] | None = None
    draws: dict[int, dict[str, Any]] = {}  # noqa: RUF012
    is_last_unused: bool = False
    counters: dict[str, Any] | None = None
    passes: tuple[int, dict[int, dict[str, Any]]] | None = None
    keeps_batches: bool = False


class Metadata(TypedDict, total=False):
    """What Seamark saves beside the objects of the script."""

    # --- of all trainings ---
    version: int
    """The `VERSION` of the state's form."""
    flags: dict[str, bool]
    """The ``training`` and ``requires_grad`` flags that the script has changed, by fully qualified name."""
    first_settings: dict[str, str]
    """The hyperparameters and LR scheduler settings at the start of the run."""
    on_a_GPU: dict[str, list[str]]
    """For each object other than a model, the paths of its tensors that were on a GPU."""
    changed_in_place: list[tuple[Any, ...]]
    """The paths of the tensors in dicts, lists and optimizers' settings that the script has never replaced."""
    replacing_optimizers: list[str]
    """The names of the optimizers that have replaced a tensor they held before training started."""
    generators: tuple[int, int, dict[str, Any]]
    """The rank, the number of ranks, and the states of that rank's global generators, unless Seamark seeds them."""
    own_positions: list[PackedPosition]
    """This rank's position in each loader of ``data()``."""
    workers: list[tuple[Any, ...]]
    """The persistent worker states of loaders that have no saved position (``loaders/process_loaders.py``)."""

    # --- on the disk ---
    parts: list[Shard]
    """The shard that each rank held."""
    attempt: str | None
    """An id shared by all shards of the same checkpoint. May be absent for an unsharded model."""
    differing: list[str]
    """Large objects that differ by rank without a device mesh. If there are any, the state can't be resharded."""
    by_rank: dict[int, PackedState]
    """For each rank of this part, the small objects that differ between the ranks."""

    # --- of seamark.track and --auto-resume ---
    objects: str
    """JSON with the class of each object, the whole shape of each parameter, and what an export needs of each model."""
    pretrained: str
    """JSON with the configurations and adapters of the models of transformers and PEFT (``pretrained.py``)."""
    gradients: dict[str, Any]
    """Accumulated gradients that the next step adds to, by parameter name. A sparse gradient is a tuple."""
    buckets: list[list[list[int]]]
    """For each DistributedDataParallel, the numbers of the parameters in its buckets."""
    gathering_hooks: list[bool]
    """For each Megatron DDP wrapper that all-gathers weights in the forward pass, whether its hooks are enabled."""
    variables: dict[str, Any]
    """Changes to the script's variables, and to attributes outside of the objects' state dicts (``variables``)."""
    levels: list[dict[str, Any]]
    """The running custom loops, outermost first (``_auto/loops``)."""
    loop_without_optimizer: str
    """The site of the loop in which each backward pass counts as an update."""
    endless_passes: list[dict[str, Any]]
    """The loaders that keep one iterator for all epochs (``loaders/endless.py``)."""
    logs: dict[str, int]
    """The sizes of the text files that the script is writing."""
    log_ends: dict[str, int]
    """The checksums of the last bytes of these files."""
    taken_at: float
    """The time of the snapshot, which tells the script's earlier files from its later ones."""
    logger_steps: dict[str, int]
    """The counts of the points in W&B, MLflow, SwanLab and Aim (``_auto/files/logger_steps.py``)."""
    logger_curves: dict[str, bytes]
    """The latest rows and the summary of each W&B run, by its id (``_auto/files/curves.py``)."""
    later_files: list[str]
    """The files of an earlier attempt's later steps, which were still hidden from the script."""
    abandoned_periods: list[tuple[float, float]]
    """When earlier attempts made the steps that a resume has gone back behind (``_auto/files/read_backs.py``)."""
    read_files: dict[str, int]
    """The checksums of the files that steps write and read."""
    latest_files: list[str]
    """The newest paths for which the run's record had no room (``_auto/files/series.py``)."""
    written_again: dict[str, tuple[int, list[int]]]
    """The stage and checksums of each path that repeated steps have written again (``_auto/files/rotation.py``)."""
    streams: list[str]
    """The open files that a resume can't continue (``_auto/files/writers/streams.py``)."""
    updated_files: dict[str, bytes | None]
    """The content of the files that training changes in place (``_auto/files/writers/updates.py``)."""
    growing_files: dict[str, int]
    """The sizes of the growing files that steps rewrite as a whole (``_auto/files/writers/rewrites.py``)."""
    histories: list[str]
    """The paths in `growing_files` that have grown more than once."""
    position_in_the_epoch: PackedPosition | None
    """The position in the epoch of the loader whose batches drive the steps."""
    place: tuple[Any, ...]
    """The fields of a ``LoopPlace``."""
    begin_of_the_epoch: dict[str, Any] | None
    """The RNG state and small objects at the start of the epoch and, under "entry", at the start of its inner loop."""
    loop: tuple[bool, dict[str, Any]]
    """Whether a framework's training has ended, and the counters of its loop."""
    frozen_weights: tuple[Any, ...] | None
    """A fingerprint of the omitted frozen weights, to check that a new process has loaded the same weights."""
    frozen_sketches: list[tuple[int, int, bytes]]
    """For each of these weights: its checksum, the length of its byte sample, and its sketch (``last_bits.py``)."""
    unchanged: dict[str, dict[str, int]]
    """By entry and name, the checksums of the tensors that a custom loop has left out (``unchanged.py``)."""
    unchanged_sketches: dict[str, dict[str, bytes]]
    """The sketches of the same tensors (``last_bits.py``)."""
    failures: tuple[Any, ...]
    """The fields of ``Failures``, by which a later job chooses its intervals."""
    pacing: tuple[float, ...]
    """The seconds of a snapshot, of the remaining credit and of a write, for a later job (``pacing.py``)."""
    concession: tuple[Any, ...]
    """The fields of a ``Concession``, if this rank's host has given memory back to the script."""
    trace: str
    """The id of the run in the traces by which a resume is checked (``_storage/traces.py``)."""
    longest_pause: float
    """The run's longest time without progress in seconds, by which a later job chooses its hang timeouts."""
    setup: dict[str, str]
    """The settings that the script's setup code has made in the process that saved the state (``changes.py``)."""
    recorded_loss: tuple[int, float]
    """The latest step that this rank has recorded for the check of a resume, and its loss."""
    step_size: tuple[Any, ...]
    """The fields of this rank's latest ``StepSize``, by which a later job notices another global batch size."""
    resting_loaders: dict[str, Any]
    """The state of the loaders that a trainer holds besides that of its training (``loaders/resting.py``)."""
    first_weights: list[tuple[int, int, dict[str, dict[str, torch.Tensor]]]]
    """Each stretch of code that a resume runs again, and the weights that it has used (``first_weights.py``)."""
    begins_epoch: bool
    """Whether the state is from the start of an epoch, as an anchor is."""
    progress: tuple[int | None, float]
    """The step at which the run's first attempt began, or None after a parent, and the training time since then."""
    has_drill: bool
    """Whether a job of the run had ``--drill``, so that no later job has another drill."""

    # --- of call.live ---
    seeds: tuple[Any, ...]
    """The fields of ``Seeds``."""
    positions: tuple[int, list[list[PackedPosition]]] | None
    """A step, and each rank's loader positions at its start."""
    workers_of_ranks: list[list[tuple[Any, ...]]]
    """The ``workers`` field of each rank."""
    of_each_rank: dict[str, list[torch.Tensor | None]]
    """By name and rank, the bytes of the small objects that differ by rank."""
    stopped_in_the_commit: bool
    """Whether ranks exited inside the commit, before running the code that follows it."""


KEYS = {field: " " + field.replace("_", " ") for field in Metadata.__annotations__}


def entries(**fields: Unpack[Metadata]) -> PackedState:
    """Returns the given metadata fields under the keys that they have in a packed state."""
    return {KEYS[field]: value for field, value in fields.items()}


def metadata(state: Mapping[str, Any]) -> Metadata:
    """Extracts the `Metadata` fields from a packed state."""
    return cast(Metadata, {field: state[key] for field, key in KEYS.items() if key in state})
