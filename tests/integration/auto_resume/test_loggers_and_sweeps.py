"""The real W&B (offline), MLflow (on SQLite) and Optuna. ``scripts/test-frameworks.sh loggers`` installs them."""

import pytest

from support.spot_machines import saved_steps
from support.trials import ABORTED, KILLED, SCRIPT, read

pytestmark = pytest.mark.timeout(400)
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true"}


def restart_and_resume(trial, home, script, set_up, step):
    script.write_text(
        f"import os, time\n{set_up}\n" + SCRIPT.replace("finish(model,", f"        {step}\nfinish(model,")
    )
    variables = OFFLINE | {"HOME": str(home), "TMPDIR": str(home)}
    orders = [{"kill_at": 9}, {"kill_at": 9}, {"ends_job": True}, {}]
    assert [trial(home, script, variables=variables, **order) for order in orders] == [KILLED, KILLED, 0, 0], read(home)


@pytest.mark.parametrize(("arguments", "runs"), [("", 1), ("resume=False", 1), ("id=f'own{os.getpid()}'", 3)])
def test_wandb_continues_its_run_unless_the_user_names_one(trial, tmp_path, script, arguments, runs):
    pytest.importorskip("wandb")
    restart_and_resume(trial, tmp_path, script, f"import wandb\nwandb.init({arguments})", "wandb.log({'total': total})")
    ids = wandb_ids(tmp_path)
    assert (len(ids), len(set(ids))) == (3, runs)
    assert ("W&B begins another run" in read(tmp_path)) == (runs > 1)


def wandb_ids(home):
    """The names are offline-run-TIME-ID, with a further number if a run is resumed within the same second."""
    return [path.name.split("-")[3] for path in sorted(home.glob("wandb/offline-run-*"))]


@pytest.mark.parametrize("arguments", ["", "id='own', resume='allow'"])
def test_a_rollback_begins_one_new_wandb_run_or_names_the_lost_points(trial, tmp_path, script, arguments):
    pytest.importorskip("wandb")
    script.write_text(f"import wandb\nwandb.init({arguments})\n{SCRIPT}")
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    assert trial(tmp_path, script, variables=variables, kill_at=13) == KILLED
    assert trial(tmp_path, script, variables=variables, ends_job=True) == 0
    (saved,) = saved_steps(str(tmp_path))
    variables["SEAMARK_RESUME_STEP"] = str(saved.step)
    assert trial(tmp_path, script, variables=variables, kill_at=5) == KILLED
    assert ("W&B keeps the points" if arguments else "begins a new W&B run") in read(tmp_path)
    assert trial(tmp_path, script, variables=variables) == 0
    first, second, third = wandb_ids(tmp_path)
    assert (first == second, second) == (bool(arguments), third)


def test_mlflow_continues_its_run(trial, tmp_path, script, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.chdir(tmp_path)
    mlflow, store = pytest.importorskip("mlflow"), f"sqlite:///{tmp_path}/runs.db"
    set_up = f"import mlflow\nmlflow.set_tracking_uri({store!r}); mlflow.start_run()\n"
    set_up += "mlflow.log_params({'at': time.time()}); mlflow.log_param('pid', os.getpid())"
    restart_and_resume(trial, tmp_path, script, set_up, "mlflow.log_metric('total', total, 4 * epoch + step)")
    (run,) = (client := mlflow.MlflowClient(store)).search_runs(["0"])
    assert {point.step for point in client.get_metric_history(run.info.run_id, "total")} == set(range(12))
    assert run.info.status == "FINISHED"


STUDY = """\
import optuna, torch
from parts import build, update

def objective(trial):
    (model, optimizer), scale = build(), trial.suggest_float("scale", 1, 2)
    for step in range(4):
        loss = update(optimizer, scale * model(torch.randn(4, 4)).square().mean())
    return loss

optuna.create_study(%s).optimize(objective, n_trials=3)
"""


@pytest.mark.parametrize(("arguments", "code"), [("sampler=optuna.samplers.RandomSampler(0)", 0), ("", ABORTED)])
def test_a_trial_never_gets_the_state_of_another(trial, tmp_path, script, arguments, code):
    pytest.importorskip("optuna")
    script.write_text(STUDY % arguments)
    assert [trial(tmp_path, script, kill_at=13), trial(tmp_path, script)] == [KILLED, code]
    assert ("the trial's scale" in read(tmp_path)) == bool(code)
