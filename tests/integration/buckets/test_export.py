"""``seamark checkpoints`` on what stopped jobs have left, compared with torch's own whole ``state_dict``."""

import json
import os
import re

import pytest
import torch
from click.testing import CliRunner
from transformers import LlamaForCausalLM

from seamarkd.cli.checkpoints import checkpoints
from seamarkd.remote.errors import CommandError
from support.checkout import PROGRAMS
from support.proofs import size
from support.spot_machines import Machine, saved_steps


def command(*words):
    return CliRunner().invoke(checkpoints, list(map(str, words)), catch_exceptions=False)


@pytest.mark.proof
@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", size(["fsdp2"], ["fsdp2", "tp", "ddp"]))
def test_the_weights_of_a_stopped_job(bucket, tmp_path, kind):
    location = bucket if kind == "fsdp2" else str(tmp_path / "saves")
    with Machine(
        location, "--max-restarts=0", "--verbose", script=(PROGRAMS / "unchanged/exported_model.py", kind, tmp_path)
    ) as machine:
        machine.train(3)
        machine.wait(lambda: saved_steps(location))
        machine.train(1)
        if kind == "ddp":
            # A job that fails leaves an emergency checkpoint also in a directory.
            os.kill(int(re.search(r"rank 0 pid (\d+)", machine.text)[1]), 9)
        else:
            machine.job.terminate()
        machine.job.wait(90)
    rows = [row for row in json.loads(command("list", "--verify", "--json", location).stdout) if row["is_complete"]]
    assert {row["damage"] for row in rows} == {""}
    assert rows[-1]["is_emergency"] or kind != "fsdp2"
    assert "(exported_model.py)" in command("list", location).stdout
    for step in sorted({row["step"] for row in rows}):
        done = command(
            "export", "--step", step, "--shard-megabytes", 1, location, file := tmp_path / f"export-{step}.pt"
        )
        assert "warning" not in done.output
        torch.testing.assert_close(torch.load(file), expected := torch.load(tmp_path / f"{step}.pt"), rtol=0, atol=0)
    command("export", "--shard-megabytes", 1, location, tmp_path / "model")
    (tmp_path / "ordinary").touch()
    assert {file.stat().st_mode for file in tmp_path.glob("model/model*")} == {(tmp_path / "ordinary").stat().st_mode}
    model, tokens = LlamaForCausalLM.from_pretrained(tmp_path / "model"), torch.arange(8)[None]
    (reference := LlamaForCausalLM(model.config).eval()).load_state_dict(expected)
    assert torch.equal(model(tokens).logits, reference(tokens).logits)
    with pytest.raises(CommandError, match="exists"):
        command("export", location, tmp_path / "model")
