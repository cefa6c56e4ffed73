"""A paper model of eight H100 that train 8 billion parameters with FSDP2. Nothing here is measured on a GPU.

The pieces, the pace of the snapshots and the rest between two copies come from Seamark's own rules. All speeds are
assumed.
"""

from __future__ import annotations

from typing import NamedTuple

import click
import torch

from harness.lost_time import DAY, HOUR, Costs, Cycle, Kill
from harness.lost_time_report import markdown_table, percent, span
from seamark._state.checksums import pieces
from seamark._storage.host_plan import rest_after_copy
from seamark._storage.memory.copying import gpu_piece_bytes

RANKS = 8
HOOKS = 0.0002
"""Seconds in each step of 1 s, as `local_disk.py` has measured. They count in full."""
WIDTH, HIDDEN, KEYS, WORDS, LAYERS = 4096, 14336, 1024, 128256, 32
"""The shapes of Llama 3 8B."""
PASSES_BEFORE_STEP, PASSES_BESIDE_STEP = 7, 9
"""How often the state's bytes cross the GPU's memory: 2 to join a piece, 5 for its sums, 1 to search and 1 to copy."""
LAUNCHES_OF_A_PIECE = 3


def state_of_a_rank() -> list[torch.Tensor]:
    """The weights and Adam's two averages in float32, without memory."""
    layer = [WIDTH * WIDTH] * 2 + [WIDTH * KEYS] * 2 + [WIDTH * HIDDEN] * 3 + [WIDTH] * 2
    return [torch.empty(size // RANKS, device="meta") for size in 3 * [*[WIDTH * WORDS] * 2, *layer * LAYERS, WIDTH]]


class Speeds(NamedTuple):
    """What the model assumes about a host; `main` explains each."""

    gpu_memory: float = 2500.0
    to_host: float = 25.0
    write: float = 60.0
    python: float = 0.5


def kernels(size: int, speeds: Speeds) -> tuple[float, float]:
    """The seconds that a snapshot of so many bytes takes on the training's stream, and beside it."""
    one_pass = size / 1e9 / speeds.gpu_memory
    return PASSES_BEFORE_STEP * one_pass, PASSES_BESIDE_STEP * one_pass


def estimated(size: int, step: float, speeds: Speeds) -> tuple[Costs, Costs]:
    """The costs of Seamark and of dcp.async_save for a rank's bytes."""
    copy = size / 1e9 / speeds.to_host
    # The optimizer waits for what is left of the copy. A snapshot or a save counts only when it is complete.
    ours = Cycle(HOOKS / step, sum(kernels(size, speeds)) + max(0.0, copy - step), speeds.python)
    return (
        Costs(step, [ours], {"kill": Kill(0.0, 0, copy)}, is_peer=False),
        Costs(step, [Cycle(0.0, copy, speeds.python)], {"kill": Kill(0.0, 0, speeds.write)}, is_peer=True),
    )


@click.command(context_settings={"show_default": True})
@click.option("--gpu-memory", default=Speeds().gpu_memory, help="GB/s of a GPU's memory.")
@click.option("--to-host", default=Speeds().to_host, help="GB/s from each GPU to the host.")
@click.option("--network", default=25.0, help="Gb/s of a host, for the copies to another one.")
@click.option("--write", default=Speeds().write, help="Seconds in which the disk takes a host's state.")
@click.option("--python", default=Speeds().python, help="Seconds that the thread of a save takes from either loop.")
def main(network: float, **assumed: float) -> None:
    """Estimates the time lost with Seamark and with dcp.async_save. A run has 30 days, without its restarts."""
    speeds, tensors = Speeds(**assumed), state_of_a_rank()
    size = sum(tensor.nbytes for tensor in tensors)
    launches = LAUNCHES_OF_A_PIECE * len(list(pieces(tensors, gpu_piece_bytes(size))))
    before, beside = kernels(size, speeds)
    copy = size / 1e9 / speeds.to_host
    # The pauses between the pieces take half as long as these.
    mirror = 1.5 * RANKS * size * 8 / 1e9 / network
    rest = rest_after_copy(mirror)
    click.echo(
        f"A rank has {size / 1e9:.0f} GB. A snapshot puts {launches} launches and {1e3 * before:.0f} ms on the "
        f"training's stream, and {1e3 * beside:.0f} ms of kernels beside it, which count in full. Its copy takes "
        f"{copy:.1f} s. A lost host repeats {mirror + (mirror + rest) / 2:.0f} s on average.\n"
    )
    ours, peer = estimated(size, 1.0, speeds)
    headings = ["a kill every", "Seamark", "its interval of snapshots", "dcp.async_save"]
    rows = [
        [name, percent(ours.lost(time)), span(ours.schedule(time).between_copies), percent(peer.lost(time))]
        for name, time in {"week": 7 * DAY, "day": DAY, "hour": HOUR}.items()
    ]
    click.echo(markdown_table(headings, rows))


if __name__ == "__main__":
    main()
