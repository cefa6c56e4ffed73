"""State that lies in a loader's workers or in a wrapper, under ``--auto-resume``. The kills are real."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.trials import KILLED, notes, read

DATA = """\
import itertools
import multiprocessing
import random

import torch
from parts import build, finish, update
from torch.utils.data import DataLoader, IterableDataset

WORKER = {"num_workers": 1, "multiprocessing_context": "fork"}
model, optimizer = build()
rows, total, seen = torch.randn(32, 4), 0.0, []


class Noisy(list):
    def __getitem__(self, index):
        return rows[index] + torch.randn(4)


class WithGlobalHistory(list):
    def __getitem__(self, index):
        seen.append(index)
        return rows[index] + rows[seen[len(seen) // 2]]


class CountingEpochs(IterableDataset):
    def __init__(self):
        self.count = multiprocessing.Value("i", 0)

    next_epoch = property(lambda self: self.count.value, lambda self, epoch: setattr(self.count, "value", epoch))

    def __iter__(self):
        self.next_epoch += 1
        yield from rows[random.Random(self.next_epoch).sample(range(32), 16)]


"""
SCRIPTS = {
    "a cycle that lasts for all epochs": """
labeled = itertools.cycle(DataLoader(Noisy(range(28)), 4, shuffle=True))
for epoch in range(3):
    for batch in rows.split(4):
        update(optimizer, model(batch + next(labeled) + torch.randn(4)).square().mean())
""",
    "a global list in a persistent worker": """
loader = DataLoader(WithGlobalHistory(range(32)), 4, shuffle=True, persistent_workers=True, **WORKER)
for epoch in range(3):
    for batch in loader:
        update(optimizer, model(batch).square().mean())
""",
    "epochs in shared memory": """
loader, held_out = (DataLoader(CountingEpochs(), 2, **WORKER) for _ in range(2))
for epoch in range(3):
    for step, batch in enumerate(loader):
        update(optimizer, model(batch).square().mean())
    total += sum(model(batch).sum().item() for batch in held_out)
""",
}


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_the_newest_snapshot_gives_the_plain_result(trial, tmp_path: Path, script: Path, name: str) -> None:
    script.write_text(f"{DATA}{SCRIPTS[name]}finish(model, total)\n")
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, script, resumes=False) == 0, read(plain)
    assert [trial(out, script, kill_at=at) for at in (29, 9, 0)] == [KILLED, KILLED, 0], read(out)
    assert (read(out, "result"), notes(out)) == (read(plain, "result"), [])
