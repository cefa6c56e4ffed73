"""Folds that share one checkpoint file are each scored with their own version after a resume. Without daemons."""

from support.trials import KILLED, read, script, trial  # noqa: F401 - fixtures

FOLDS = """\
import torch
from parts import build, finish, update

def train(fold):
    torch.manual_seed(fold)
    model, optimizer = build()
    for epoch in range(3):
        for step in range(4):
            update(optimizer, model(torch.randn(4, 4)).square().mean())
        if epoch < 2:
            torch.save(model.state_dict(), "best.pt")
    model.load_state_dict(torch.load("best.pt"))
    return model, model(torch.arange(16.0).view(4, 4)).sum().item()

scores = []
for fold in range(3):
    model, score = train(fold)
    scores.append(score)
finish(model, *scores)
"""


def test_a_bucket_keeps_the_version_that_each_fold_has_loaded(bucket, trial, tmp_path, script):  # noqa: F811
    script.write_text(FOLDS)
    plain = tmp_path / "plain"
    out = tmp_path / "out"
    variables = {"SEAMARK_CHECKPOINT_DIR": bucket}
    assert trial(plain, script, resumes=False) == 0, read(plain)
    assert trial(out, script, kill_at=62, variables=variables) == KILLED, read(out)
    assert trial(out, script, variables=variables) == 0, read(out)
    assert read(out, "result") == read(plain, "result"), read(out)
    assert "may differ" not in read(out)
