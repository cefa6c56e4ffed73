"""What the recipes for both versions of torchtitan have in common. Simulated GPUs have no fused kernels."""

from __future__ import annotations

import logging
import os
import re

import torch

ASSETS = os.environ["TITAN_ASSETS"]


def attention(queries, keys, values, *, is_training):
    """The dropout makes each step depend on the GPU's generator."""
    weights = torch.einsum("...qhd,...khd->...hqk", queries, keys).softmax(-1).tril()
    return torch.einsum("...hqk,...khd->...qhd", torch.nn.functional.dropout(weights, 0.1, is_training), values)


def rms_norm(values, shape, weight, eps):
    return values * (values.square().mean(-1, keepdim=True) + eps).rsqrt() * weight


torch.nn.functional.rms_norm = rms_norm


class Losses(logging.Handler):
    """Copies the losses from torchtitan's log to ``losses.txt``."""

    def emit(self, record):
        if found := re.match(r"(validate )?step:.*?(?=memory)", record.getMessage()):
            with open("losses.txt", "a") as file:
                print(found[0], file=file)
