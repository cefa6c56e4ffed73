"""What callers rely on in the checksums and the bytes of a tensor."""

import pytest
import torch

from seamark._state.checksums import checksum, content_of
from seamark._state.encoding import memory_of


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(120.0).view(2, 3, 4, 5).to(memory_format=torch.channels_last),
        torch.arange(30, dtype=torch.uint8)[3:],
        torch.arange(6.0)[1::9],
        torch.tensor(3.0, dtype=torch.bfloat16).expand(5),
        torch.tensor([1 + 2j]).conj(),
        torch.tensor(True),
    ],
)
def test_the_memory_format_does_not_matter(tensor: torch.Tensor) -> None:
    copy = torch.tensor(tensor.tolist(), dtype=tensor.dtype)
    assert checksum(tensor) == checksum(copy) != 0
    assert content_of(tensor) == content_of(copy)
    assert memory_of(tensor) == memory_of(copy)


def test_zeros_and_empty_tensors_have_the_checksum_0() -> None:
    # Otherwise call.live would take any zeros for a copy of a parameter that began as zeros, and overwrite them.
    assert checksum(torch.zeros(7)) == checksum(torch.empty(0, 3)) == 0
