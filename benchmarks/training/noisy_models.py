"""Five small trainings with the noise of a GPU, on a CPU.

As under bf16 autocast, operators add in float32 and round their results. The order of a GPU's atomic additions is
imitated by random last bits, which no seed and no snapshot can repeat.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

FLOAT32, BFLOAT16 = 2.0**-22, 2.0**-8
"""The relative sizes of the last bits."""
TOKENS, WIDTH, EXPERTS = 32, 48, 8

Batch = tuple[torch.Tensor, ...]


class Noise(NamedTuple):
    """The relative noise in the weights' gradients, and in the sums of a forward pass."""

    gradients: float = FLOAT32
    forward: float = 0.0


def shaken(values: torch.Tensor, size: float) -> torch.Tensor:
    """Returns ``values`` with a random relative error of up to ``size``."""
    if not size:
        return values
    unseeded = torch.Generator().manual_seed(int.from_bytes(os.urandom(7)))
    errors = torch.empty_like(values).uniform_(-size, size, generator=unseeded)
    return torch.addcmul(values, values, errors)


class Rounded(torch.autograd.Function):
    """Rounds a value and its gradient to bfloat16, each after its noise."""

    @staticmethod
    def forward(context: Any, values: torch.Tensor, noise: float, backward_noise: float) -> torch.Tensor:
        context.noise = backward_noise
        return shaken(values, noise).bfloat16().float()

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:
        return shaken(gradient, context.noise).bfloat16().float(), None, None


def cast(values: torch.Tensor, *, has_atomics: bool = False) -> torch.Tensor:
    """Rounds an operator's input. With ``has_atomics``, its gradient is a sum in a random order."""
    return Rounded.apply(values, 0.0, FLOAT32 if has_atomics else 0.0)


def result(values: torch.Tensor, noise: Noise) -> torch.Tensor:
    """Rounds the sums that an operator has computed."""
    return Rounded.apply(values, noise.forward, 0.0)


def linear(inputs: torch.Tensor, weight: torch.Tensor, noise: Noise, *, has_atomics: bool = False) -> torch.Tensor:
    return result(functional.linear(inputs, cast(weight, has_atomics=has_atomics)), noise)


def normalized(hidden: torch.Tensor) -> torch.Tensor:
    return cast(functional.layer_norm(hidden, hidden.shape[-1:]))


class Block(nn.Module):
    """A transformer's layer. With ``has_experts``, each token goes to two of the experts."""

    def __init__(self, *, has_experts: bool) -> None:
        super().__init__()
        self.attention = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.up = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.down = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.router = nn.Linear(WIDTH, EXPERTS, bias=False) if has_experts else None

    def forward(self, hidden: torch.Tensor, noise: Noise) -> torch.Tensor:
        queries, keys, values = linear(normalized(hidden), self.attention.weight, noise).chunk(3, -1)
        parts = cast(queries, has_atomics=True), keys, values
        heads = (part.unflatten(2, (2, -1)).transpose(1, 2) for part in parts)
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        hidden = hidden + linear(result(attended.transpose(1, 2).flatten(2), noise), self.out.weight, noise)
        inputs = normalized(hidden)
        wide = cast(functional.silu(linear(inputs, self.up.weight, noise)))
        if self.router:
            scores = linear(inputs, self.router.weight, noise)
            best = scores.topk(2)
            gates = torch.zeros_like(scores).scatter(-1, best.indices, best.values.softmax(-1))
            wide = cast((wide.unflatten(2, (EXPERTS, -1)) * gates[..., None]).flatten(2))
        return hidden + linear(wide, self.down.weight, noise)


class Transformer(nn.Module):
    """Predicts the bytes of Python's standard library."""

    def __init__(self, *, has_experts: bool = False) -> None:
        super().__init__()
        text = b"".join(path.read_bytes() for path in sorted(Path(os.__file__).parent.glob("[a-d]*.py")))
        self.text = torch.frombuffer(bytearray(text), dtype=torch.uint8).clamp(max=127)
        self.words = nn.Embedding(128, WIDTH)
        self.places = nn.Embedding(TOKENS, WIDTH)
        self.blocks = nn.ModuleList(Block(has_experts=has_experts) for _ in range(2))
        self.head = nn.Linear(WIDTH, 128, bias=False)

    def batch(self, generator: torch.Generator) -> Batch:
        starts = torch.randint(len(self.text) - TOKENS - 1, (2, 1), generator=generator)
        return (self.text[starts + torch.arange(TOKENS + 1)].long(),)

    def forward(self, batch: Batch, noise: Noise) -> torch.Tensor:
        (tokens,) = batch
        hidden = self.words(tokens[:, :-1]) + self.places.weight
        for block in self.blocks:
            hidden = block(hidden, noise)
        logits = linear(normalized(hidden), self.head.weight, noise)
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


class ResNet(nn.Module):
    """Classifies shifted, noisy patterns, with BatchNorm."""

    def __init__(self, channels: int = 12) -> None:
        super().__init__()
        self.patterns = functional.interpolate(torch.randn(100, 3, 6, 6), size=10, mode="bilinear")
        sizes = [3, *[channels] * 6]
        self.convolutions = nn.ModuleList(nn.Conv2d(size, channels, 3, bias=False) for size in sizes)
        self.norms = nn.ModuleList(nn.BatchNorm2d(channels) for _ in sizes)
        self.head = nn.Linear(4 * channels, 100, bias=False)

    def batch(self, generator: torch.Generator) -> Batch:
        labels = torch.randint(100, (16,), generator=generator)
        top, left = torch.randint(3, (2,), generator=generator)
        images = self.patterns[labels, :, top : top + 8, left : left + 8]
        return images + torch.randn(images.shape, generator=generator), labels

    def layer(self, number: int, inputs: torch.Tensor, noise: Noise) -> torch.Tensor:
        weight = cast(self.convolutions[number].weight, has_atomics=True)
        return cast(self.norms[number](result(functional.conv2d(inputs, weight, padding=1), noise)))

    def forward(self, batch: Batch, noise: Noise) -> torch.Tensor:
        images, labels = batch
        hidden = functional.avg_pool2d(self.layer(0, cast(images), noise).relu(), 2)
        for number in (1, 3, 5):
            inner = self.layer(number, hidden, noise).relu()
            hidden = cast(hidden + self.layer(number + 1, inner, noise)).relu()
        logits = linear(functional.avg_pool2d(hidden, 2).flatten(1), self.head.weight, noise)
        return functional.cross_entropy(logits, labels)


class Gan(nn.Module):
    """Learns a mixture of 16 Gaussians. Both networks are updated at once."""

    def __init__(self) -> None:
        super().__init__()
        self.centres = torch.randn(16, 8)
        self.generator = self.network(outputs=8)
        self.critic = self.network(outputs=1)

    @staticmethod
    def network(outputs: int) -> nn.ModuleList:
        sizes = (8, 64), (64, 64), (64, 64), (64, outputs)
        return nn.ModuleList(nn.Linear(*size, bias=False) for size in sizes)

    @staticmethod
    def through(network: nn.ModuleList, hidden: torch.Tensor, noise: Noise, *, learns: bool = True) -> torch.Tensor:
        for number, layer in enumerate(network):
            inputs = cast(functional.leaky_relu(hidden, 0.2) if number else hidden)
            hidden = linear(inputs, layer.weight if learns else layer.weight.detach(), noise, has_atomics=True)
        return hidden

    def batch(self, generator: torch.Generator) -> Batch:
        centres = self.centres[torch.randint(16, (32,), generator=generator)]
        return centres + 0.1 * torch.randn(32, 8, generator=generator), torch.randn(32, 8, generator=generator)

    def forward(self, batch: Batch, noise: Noise) -> torch.Tensor:
        real, latent = batch
        fake = self.through(self.generator, latent, noise)
        of_real = functional.softplus(-self.through(self.critic, real, noise))
        of_fake = functional.softplus(self.through(self.critic, fake.detach(), noise))
        of_generator = functional.softplus(-self.through(self.critic, fake, noise, learns=False))
        return (of_real + of_fake + of_generator).mean()


class Recipe(NamedTuple):
    """A model and its optimizer. After a warm-up, the learning rate is multiplied by ``later_rate``."""

    model: Callable[[], Any]
    optimizer: Callable[[Any], torch.optim.Optimizer]
    later_rate: float = 1.0


def adam(rate: float, betas: tuple[float, float]) -> Callable[[Any], torch.optim.Optimizer]:
    return lambda weights: torch.optim.AdamW(weights, rate, betas, fused=True)


RECIPES = {
    "ResNet": Recipe(ResNet, lambda weights: torch.optim.SGD(weights, 0.1, momentum=0.9, weight_decay=1e-4)),
    "Transformer": Recipe(Transformer, adam(3e-3, (0.9, 0.95))),
    "Fine-tuning": Recipe(Transformer, adam(3e-3, (0.9, 0.95)), later_rate=1 / 30),
    "MoE": Recipe(lambda: Transformer(has_experts=True), adam(3e-3, (0.9, 0.95))),
    "GAN": Recipe(Gan, adam(2e-4, (0.5, 0.999))),
}


def train_step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Batch, noise: Noise) -> None:
    """Makes one update."""
    optimizer.zero_grad()
    model(batch, noise).backward()
    for weight in model.parameters():
        weight.grad = shaken(weight.grad, noise.gradients)
    optimizer.step()
