"""The position in the data when a rank is lost: with a shuffled stream, and with fewer ranks afterwards."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from support.standalone import Run, standalone
from support.suite import suite

SCRIPT = """
import json, os, pathlib, random, signal, sys
import seamark, torch
import torch.distributed as dist
from torch.utils.data import DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
HERE = pathlib.Path(__file__).parent

class Stream(IterableDataset):
    # Rank 0 does not shuffle, so only the state of the other ranks lacks something.
    read = 0

    def __iter__(self):
        waiting, rank = [], dist.get_rank()
        while waiting or self.read < 30:
            while len(waiting) <= 5 * rank and self.read < 30:
                waiting.append(2 * self.read + rank)
                self.read += 1
            yield waiting.pop(random.randrange(len(waiting)))

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.read = state["read"]

@seamark.Wrapper()
def train(call: seamark.CallWrapper):
    dist.init_process_group("gloo")
    live = call.live(lambda: {"model": torch.nn.Linear(1, 1)}, every=4)
    data = Stream() if sys.argv[1] == "stream" else list(range(60))
    sampler = None if sys.argv[1] == "stream" else DistributedSampler(data)
    batches = live.data(StatefulDataLoader(data, sampler=sampler))
    for step in live.steps(int(sys.argv[2])):
        sample = next(batches).item()
        if step == 14 and dist.get_rank() == 1 and not (HERE / "killed").exists():
            (HERE / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        dist.all_reduce(torch.zeros(1))  # as for gradients
        live.commit()
        (HERE / f"seen-{step}-{os.getpid()}").write_text(json.dumps(sample))
        # No rank is killed before all have noted their samples.
        dist.barrier()

train()
"""


def samples_of(run: Run) -> list[int]:
    """The samples of all committed steps."""
    assert run.finish() == 0, run.text()
    return sorted(json.loads(one.read_text()) for one in run.home.glob("seen-*"))


@pytest.mark.long
def test_a_stream_with_a_shuffle_buffer_loses_no_sample(tmp_path: Path) -> None:
    (script := tmp_path / "script.py").write_text(SCRIPT)
    with standalone(tmp_path, "--nproc-per-node", "2", script=script, arguments=("stream", "30")) as run:
        assert samples_of(run) == list(range(60))
        assert run.text().count("because its state does not restore its batches") == 1


@pytest.mark.suite
def test_the_ranks_that_are_left_take_the_rest_of_the_epoch(tmp_path: Path) -> None:
    (script := tmp_path / "script.py").write_text(SCRIPT)
    options = ("--restart-policy", "min-healthy", "--nnodes", "2:3", "--nproc-per-node", "1", "--verbose")
    # 14 steps of three ranks, and 9 of two.
    with (
        suite(tmp_path / "s", agents=3, slots=1) as one,
        closing(one.run(tmp_path, *options, script=script, arguments=("list", "23"))) as run,
    ):
        assert samples_of(run) == list(range(60))
        assert run.text().count("note: the number of ranks has changed from 3 to 2") == 1
