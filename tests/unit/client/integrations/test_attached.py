"""The example from which the adapter of a new framework begins."""

from __future__ import annotations

import textwrap

import pytest
import torch

from seamark.integrations import attached
from support.one_rank import new_process


def test_the_loop_in_the_docstring_takes_each_batch_once_whenever_a_fault_comes(memory, tmp_path, monkeypatch):
    monkeypatch.setattr(attached, "_has_ended", {})
    example = textwrap.dedent(attached.__doc__.split("\n\n")[1]).replace("...\n", "train_on(batch)\n")

    def attempt(fault_at):
        def train_on(batch):
            if len(seen) == fault_at:
                raise KeyboardInterrupt
            seen.append(int(batch))

        new_process()
        seen, loader = [], torch.utils.data.DataLoader(range(3))
        given = {"directory": tmp_path, "name": "", "step": 0, "objects": {"seen": seen}, "holders": {}, "epochs": 2}
        exec(example, given | {"AttachedTraining": attached.AttachedTraining, "loader": loader, "train_on": train_on})
        return seen

    for step in (1, 3, 5):
        with pytest.raises(KeyboardInterrupt):
            attempt(fault_at=step)
    assert attempt(fault_at=0) == attempt(fault_at=0) == [0, 1, 2, 0, 1, 2]
