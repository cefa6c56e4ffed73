"""Checks that ranks with the same model shard are replicas of each other.

A replacement process receives its parameters from such a rank. If the ranks differ, as pipeline stages do, these
functions return a `RankDifference`, and each rank is then treated as holding a unique shard.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from seamark._state.checksums import checksum, hash_of
from seamark._state.schema import Shard
from seamark._state.training_state import TrainingState
from seamark._state.transfer import Receiver, send_state
from seamark._torch.ddp import wrappers_of
from seamark._torch.group import gather
from seamark._torch.tensors import is_sharded, local, plain_parts, tree_leaves
from seamark._worker.connection.notices import tell_user

TOLERANCE = 1e-4
"""Allowed difference between replicas, relative to a parameter's norm.

Different hardware may round an update differently, but by far less than this.
"""


class RankDifference(NamedTuple):
    """Names an object or parameter that differs between ranks with the same shard, and describes how."""

    name: str
    how: str


def first_of(parts: Sequence[Shard], rank: int) -> int:
    """Returns the lowest rank that holds the same model shard as ``rank``."""
    return parts.index(parts[rank])


def compare_names(state: TrainingState, parts: Sequence[Shard]) -> RankDifference | None:
    """Checks that ranks with the same shard built the same object names and parameter shapes.

    Must be called on all ranks.
    """
    own = {
        *state.objects,
        *(f"{name} {list(local(parameter).shape)}" for name, parameter in state.named_parameters().items()),
    }
    told = gather(own)
    for rank, names in enumerate(told):
        if odd := names ^ told[first_of(parts, rank)]:
            how = f"build() returns {min(odd)} on only one of the ranks {first_of(parts, rank)} and {rank}"
            return RankDifference(min(odd).partition(" ")[0], how)
    return None


def make_equal(
    state: TrainingState, parts: Sequence[Shard], built: Mapping[str, int], *, is_seeded: bool
) -> RankDifference | None:
    """Copies the initial weights from the lowest rank of each shard to its replicas. Must be called on all ranks.

    Returns a `RankDifference` and changes nothing if neither DDP nor a device mesh says that a differing parameter is
    replicated.

    Args:
        state: a new state, just before its first step.
        parts: the model shard of each rank.
        built: the checksums of the parameters as ``build`` has returned them.
        is_seeded: whether the script has set a seed. If not, initial weights differ by chance, and only the first step
            shows whether the ranks train them alike.
    """
    parameters = state.named_parameters()
    told = gather(state.checksums())
    differing = [_differences(told, parts, other) for other in range(len(parts))]
    if any(differing) and (found := _take_from_first(state, parts, built, differing, is_seeded=is_seeded)):
        return found
    # A helper that has copied this rank's first weights, as an average does, follows them too.
    changed = [name for name, now in state.checksums().items() if now != built[name] != 0]
    replaced = {built[name]: local(parameters[name]) for name in changed}
    for leaf in tree_leaves(state.other_states()) if replaced else ():
        weights = replaced.get(checksum(leaf)) if isinstance(leaf, torch.Tensor) else None
        if weights is not None and (weights.shape, weights.dtype) == (leaf.shape, leaf.dtype):
            leaf.detach().copy_(weights)
    return None


def _take_from_first(
    state: TrainingState,
    parts: Sequence[Shard],
    built: Mapping[str, int],
    differing: list[list[str]],
    *,
    is_seeded: bool,
) -> RankDifference | None:
    rank, parameters = dist.get_rank(), state.named_parameters()
    replicated = {id(parameter) for ddp in wrappers_of(state.all_parameters()) for parameter in _reduced_by(ddp)}
    replicated |= {
        id(parameter)
        for parameter in parameters.values()
        if is_sharded(parameter) and parameter.device_mesh.size() == len(parts)
    }
    replicated |= {id(parameter) for parameter in parameters.values() if parameter.requires_grad and not is_seeded}
    # A copy of such a parameter, as in an average of the weights, is the same on all ranks too.
    allowed = {built[name] for name, parameter in parameters.items() if id(parameter) in replicated}
    if own := next(filter(None, gather([name for name in differing[rank] if built[name] not in allowed])), None):
        return RankDifference(own[0], f"{own[0]} differs between the ranks before the first step")
    memory = state.memory(), {name: state.buffers.packed(name) for name, _ in state.models()}
    for other in (other for other, names in enumerate(differing) if names):
        if rank == first_of(parts, other):
            send_state(memory, other)
        elif rank == other:
            state.load_models(*Receiver(first_of(parts, other)).state())
    return None


def compare_values(
    state: TrainingState, parts: Sequence[Shard], step: int, others: Mapping[str, Any]
) -> RankDifference | None:
    """Finds parameters that diverged between replicas, and warns about other state that differs.

    Must be called on all ranks.

    Args:
        state: the training state, with the buffers as the forward pass left them.
        parts: the model shard of each rank.
        step: the number of completed steps.
        others: the states of the objects that a new process gets from another rank.
    """
    rank, parameters = dist.get_rank(), state.named_parameters()
    buffers = state.buffers.named()
    named = {name: hash_of(tensor) for name, tensor in {**buffers, **others}.items()}
    sums, rest = zip(*gather((_sums(parameters), named)), strict=True)
    limits = torch.tensor([_tolerance(parameter) for parameter in parameters.values()], device="cpu")
    for other in range(len(parts)):
        first, own = sums[first_of(parts, other)], sums[other]
        if first.shape == own.shape == (len(limits), 2):
            for index in ((own - first).abs().amax(1) > limits * first[:, 1]).nonzero()[:1]:
                name, ranks = list(parameters)[index], f"{first_of(parts, other)} and {other}"
                return RankDifference(name, f"{name} differs between the ranks {ranks} after step {step - 1}")
    odd = sorted({name for other in range(len(parts)) for name in _differences(rest, parts, other)})
    if rank != 0:
        return None
    if odd_buffers := [name for name in odd if name in buffers]:
        tell_user(
            f"buffers such as {odd_buffers[0]} differ by rank, and all ranks get those of rank 0 at each commit. So "
            "an evaluation on another rank may differ from that without Seamark. To keep a tensor for each rank, "
            "return it from build() in a dict"
        )
    for name in (name for name in odd if name in others):
        tell_user(f"{name} differs by rank and is too large to be kept for each: a new process gets another rank's")
    return None


def _differences(told: Sequence[Mapping[str, object]], parts: Sequence[Shard], rank: int) -> list[str]:
    first = told[first_of(parts, rank)]
    return [name for name, value in told[rank].items() if first.get(name, value) != value]


def _reduced_by(ddp: Any) -> Iterator[nn.Parameter]:
    if ddp.process_group.size() == dist.get_world_size():
        yield from (
            parameter for name, parameter in ddp.module.named_parameters() if name not in ddp.parameters_to_ignore
        )


def _sums(parameters: Mapping[str, nn.Parameter]) -> torch.Tensor:
    """For each parameter, the sum and the norm of its values."""
    rows = [torch.empty(0, 2, device="cpu")]
    for parameter in parameters.values():
        values = plain_parts(parameter)[0]
        values = (torch.view_as_real(values) if values.is_complex() else values).float()
        rows.append(torch.stack([values.sum(), values.norm()]).cpu()[None])
    return torch.cat(rows)


def _tolerance(parameter: nn.Parameter) -> float:
    return max(TOLERANCE, 2 * torch.finfo(parameter.dtype).eps) if parameter.is_floating_point() else TOLERANCE
