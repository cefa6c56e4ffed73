"""Today's code accepts what the code of release 0.3.0 writes."""

import os
import subprocess
import sys

import pytest
import torch

from seamark._auto.trainers.frozen import FrozenWeights
from seamark._base.exceptions import RestartAbort
from seamark._state.encoding import from_bytes, pack
from seamark._state.loaders.batch_digest import digest_of_batch
from support.released import released_wheel

TENSORS = [torch.arange(-6000.0, 3000).view(3, -1).T, torch.arange(7).bfloat16()[1:], torch.empty(0), torch.tensor(3)]
WRITER = """
import torch
from seamark.integrations.frozen import FrozenWeights
from seamark.live.own_state import to_bytes
from seamark.replicas.state_format import pack
from seamark.training.batch_digest import digest_of_batch

tensors = torch.load("new.pt")
stored = {"frozen": FrozenWeights(tensors).packed(), "digest": digest_of_batch([tensors, "text", 1.5])}
torch.save({**stored, "copy": to_bytes(tensors), "skeleton": pack(tensors)[0]}, "old.pt")
"""


@pytest.fixture(scope="module")
def stored(tmp_path_factory: pytest.TempPathFactory) -> dict:
    directory = tmp_path_factory.mktemp("stored")
    torch.save(TENSORS, directory / "new.pt")
    subprocess.run(
        [sys.executable, "-c", WRITER],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(released_wheel("0.3.0"))},
        check=True,
    )
    return torch.load(directory / "old.pt")


def test_only_the_same_frozen_weights_are_accepted(stored: dict) -> None:
    FrozenWeights(TENSORS).check(stored["frozen"], 1, "")
    changed = [tensor.clone() for tensor in TENSORS]
    changed[0][0, 0] += 1
    with pytest.raises(RestartAbort, match="frozen weights"):
        FrozenWeights(changed).check(stored["frozen"], 1, "")


def test_digests_of_batches_and_skeletons_are_the_same(stored: dict) -> None:
    assert digest_of_batch([TENSORS, "text", 1.5]) == stored["digest"]
    assert pack(TENSORS)[0] == stored["skeleton"]


def test_small_objects_are_read_although_their_pickle_names_a_module_that_is_gone(stored: dict) -> None:
    assert b"seamark.live.own_state" in stored["copy"]
    torch.testing.assert_close(from_bytes(stored["copy"]), TENSORS, rtol=0, atol=0)
