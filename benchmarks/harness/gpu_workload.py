"""The size and the length of a whole run that fills a host's GPUs. These rules are pure."""

from __future__ import annotations

import math
from typing import NamedTuple

from harness.lost_time import Plan

STATE_BYTES, GRADIENT_BYTES = 12, 4
"""Of one parameter. The state is its weight and Adam's two averages, in float32."""
MOST_TOKENS = 8192
SAVED_BYTES_PER_SECOND = 0.5e9
"""What a rank prepares for the disk, cautiously guessed. Both systems save in one thread."""


class Model(NamedTuple):
    """A transformer, and the tokens that each rank takes in a step."""

    width: int
    layers: int
    tokens: int

    @property
    def parameters(self) -> int:
        """Attention has four square matrices, and the feed-forward part the weights of eight."""
        return 12 * self.width**2 * self.layers


def limits(ranks: int, gpu: int, memory: int, disk: int) -> dict[str, float]:
    """The largest state of a rank that each resource allows, from its free bytes."""
    return {
        # State and gradients take half. The rest is for activations, FSDP2's whole layers and NCCL.
        "the GPUs' memory": gpu / 2 * STATE_BYTES / (STATE_BYTES + GRADIENT_BYTES),
        # Snapshots need three states, in half of what the ranks leave free.
        "the host's memory": memory / 7 / ranks,
        # Four saves exist at a time.
        "the free disk (see --work-dir)": disk / 5 / ranks,
    }


def model_for(ranks: int, state: float) -> Model:
    """The largest one of which a rank's state has at most so many bytes, with the proportions of Llama."""
    parameters = ranks * state / STATE_BYTES
    # Llama has a layer for each 128 of its width.
    usual = (parameters / 12 * 128) ** (1 / 3)
    # Each rank gathers whole layers, so one must stay small beside the rank's share.
    widest = math.sqrt(parameters / 12 / (6 * ranks))
    width = 64 * max(1, int(min(usual, widest) / 64))
    layers = max(1, int(parameters / (12 * width**2)))
    # For a token, each layer keeps its input, and the one that computes about 40 times as much; at worst in float32.
    tokens = state / 3 / (4 * width * (layers + 40))
    return Model(width, layers, max(64, min(MOST_TOKENS, 64 * int(tokens / 64))))


def plan_for(ranks: int, state: float, step: float, disk_speed: float) -> Plan:
    """The phases for steps of so many seconds. A save has ended before the next begins, so no system waits for one."""
    write = ranks * state / disk_speed + state / SAVED_BYTES_PER_SECOND
    half = max(4, math.ceil(max(10.0, 1.5 * write) / step / 2))
    return Plan(interval=2 * half, warm_up=5 * half, steady=10 * half, after_kill=2 * half, faults=1)
