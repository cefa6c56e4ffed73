"""The real W&B (offline), MLflow with its server, and Optuna. ``scripts/test-frameworks.sh loggers`` installs them."""

import re

import pytest

from public.wandb_curves import rows_in
from public.wandb_curves import wandb_points as points_by_step
from support.mlflow_server import QUIET_MLFLOW, mlflow_server
from support.spot_machines import saved_steps
from support.trials import ABORTED, KILLED, SCRIPT, read, write
from support.unchanged_scripts import train_with_faults
from support.wandb_server import QUIET_WANDB

pytestmark = pytest.mark.timeout(400)
OFFLINE = QUIET_WANDB | QUIET_MLFLOW | {"WANDB_MODE": "offline"}


def restart_and_resume(trial, home, script, set_up, step, end=""):
    script.write_text(
        f"import os, time\n{set_up}\n" + SCRIPT.replace("finish(model,", f"        {step}\n{end}\nfinish(model,")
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


LOG_COUNT = """\
import wandb

def log_count(count):
    wandb.log({"count": count, "label": f"point-{count}-end"})

"""


def test_wandb_points_without_a_step_get_those_of_an_undisturbed_run(trial, tmp_path, script):
    pytest.importorskip("wandb")
    set_up = LOG_COUNT + "wandb.init()\nwandb.log({'before': 1})"
    step = "wandb.log({'epoch': epoch}, commit=False); log_count(4 * epoch + step)"
    restart_and_resume(trial, tmp_path, script, set_up, step, end="wandb.log({'after': 1})")
    expected = {"W&B: runs": 1, "W&B: before at step 0": "1", "W&B: after at step 13": "1"}
    expected |= {f"W&B: count at step {count + 1}": str(count) for count in range(12)}
    expected |= {f"W&B: epoch at step {count + 1}": str(count // 4) for count in range(12)}
    expected |= {f"W&B: label at step {count + 1}": f'"point-{count}-end"' for count in range(12)}
    assert points_by_step(tmp_path) == expected
    assert "numbers this run's points itself" not in read(tmp_path)


def test_wandb_points_of_a_replay_get_their_first_steps(trial, tmp_path, script):
    pytest.importorskip("wandb")
    obstacle = "note_obstacle(Obstacle('a simulator', Rung.REPLAY, is_certain=True))"
    set_up = f"""{LOG_COUNT}
from seamark._base.ladder import Obstacle, Rung
from seamark._state.known_losses import note_obstacle
wandb.init()
wandb.log({{'before': 1}})"""
    write(script, set_up, step=f"{obstacle}; log_count(4 * epoch + step)")
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    assert [trial(tmp_path, script, variables=variables, kill_at=at) for at in (13, 0)] == [KILLED, 0], read(tmp_path)
    assert "falls back to a replay" in read(tmp_path)
    expected = {"W&B: runs": 1, "W&B: before at step 0": "1"}
    expected |= {f"W&B: count at step {count + 1}": str(count) for count in range(12)}
    expected |= {f"W&B: label at step {count + 1}": f'"point-{count}-end"' for count in range(12)}
    assert points_by_step(tmp_path) == expected


def test_a_resume_says_that_wandb_numbers_the_points_that_it_takes_from_tensorboard(trial, tmp_path, script):
    pytest.importorskip("wandb")
    set_up = "import wandb\nwandb.init(sync_tensorboard=True)"
    restart_and_resume(trial, tmp_path, script, set_up, "wandb.log({'total': total})")
    assert "W&B numbers this run's points itself" in read(tmp_path)


@pytest.mark.parametrize("folder", ["f'runs/{time.time_ns()}'", "'runs/named'"], ids=["dated", "named"])
def test_an_output_folder_that_wandb_creates_is_the_scripts(trial, tmp_path, script, folder):
    pytest.importorskip("wandb")
    set_up = f"import wandb\nassert not os.path.isdir(out := {folder})\nwandb.init(project='test', dir=out)"
    restart_and_resume(trial, tmp_path, script, set_up, "torch.save(total, f'{out}/{epoch}.pt')")
    (out,) = tmp_path.glob("runs/*")
    assert sorted(path.name for path in out.iterdir()) == ["0.pt", "1.pt", "2.pt", "wandb"]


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
    # The kill may come before the rank has dropped its earlier snapshot.
    saved = saved_steps(str(tmp_path))[-1]
    variables["SEAMARK_RESUME_STEP"] = str(saved.step)
    assert trial(tmp_path, script, variables=variables, kill_at=5) == KILLED
    assert ("W&B keeps the points" if arguments else "begins a new W&B run") in read(tmp_path)
    assert trial(tmp_path, script, variables=variables) == 0
    first, second, third = wandb_ids(tmp_path)
    assert (first == second, second) == (bool(arguments), third)


IN_RUN_DIRECTORY = """\
import os, torch, wandb
from parts import build, update

run = wandb.init()
table = wandb.Table(columns=["step"])
model, optimizer = build()
for step in range(12):
    update(optimizer, model(torch.randn(4, 4)).square().mean())
    table.add_data(step)
    with open(os.path.join(run.dir, "steps.csv"), "a") as file:
        print(step, file=file)
    if step in (1, 6):
        torch.save(step, os.path.join(run.dir, f"model_{step}.pt"))
assert [torch.load(os.path.join(run.dir, f"model_{step}.pt")) for step in (1, 6)] == [1, 6]
assert table.get_column("step") == list(range(12))
with open(os.path.join(run.dir, "steps.csv")) as file:
    assert list(map(int, file)) == list(range(12))
run.finish()
"""


def test_the_directory_of_a_wandb_run_has_the_files_of_all_attempts(trial, tmp_path, script):
    pytest.importorskip("wandb")
    script.write_text(IN_RUN_DIRECTORY)
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    codes = [trial(tmp_path, script, variables=variables, **order) for order in ({"kill_at": 9}, {"kill_at": 9}, {})]
    assert codes == [KILLED, KILLED, 0], read(tmp_path)
    assert "differs" not in read(tmp_path)


WITH_POINTS = """\
import torch, torch.distributed as dist, wandb

dist.init_process_group("gloo")
# Without regular writes, only the end of W&B's process keeps the points.
settings = wandb.Settings(x_transaction_log_flush_interval=0)
run = wandb.init(settings=settings, mode="disabled" if dist.get_rank() else "offline")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(16):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    run.log({"label": f"point-{step}-end"}, step=step)
dist.destroy_process_group()
"""


def wandb_points(home):
    written = b"".join(path.read_bytes() for path in home.glob("wandb/offline-run-*/*.wandb"))
    return set(map(int, re.findall(rb"point-(\d+)-end", written)))


def test_wandb_has_each_point_after_a_kill_of_another_rank_and_after_sigterm(tmp_path, monkeypatch):
    pytest.importorskip("wandb")
    for name, value in (OFFLINE | {"HOME": str(tmp_path)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    (script := tmp_path / "train.py").write_text(WITH_POINTS)
    train_with_faults(tmp_path, "backward:5,term:9", [script], code=143)
    train_with_faults(tmp_path, "backward:5,term:9", [script])
    assert wandb_points(tmp_path / "out") == set(range(16))


@pytest.mark.parametrize(("failure", "code"), [("os.kill(os.getpid(), signal.SIGKILL)", KILLED), ("1 / 0", 1)])
def test_the_files_of_an_offline_run_have_each_row_once(trial, tmp_path, script, failure, code):
    pytest.importorskip("wandb")
    end = f"wandb.log({{'epoch': epoch}}, commit=False)\n    if epoch == 1 and 'FAILS' in os.environ: {failure}"
    write(script, "import wandb\nwandb.init()", step="wandb.log({'count': 4 * epoch + step})", end=end)
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    assert trial(tmp_path, script, variables=variables | {"FAILS": "1"}) == code, read(tmp_path)
    assert trial(tmp_path, script, variables=variables) == 0, read(tmp_path)
    expected = {f"W&B: count at step {count}": str(count) for count in range(12)}
    expected |= {f"W&B: epoch at step {4 * epoch + 4}": str(epoch) for epoch in range(3)}
    assert points_by_step(tmp_path) == expected | {"W&B: runs": 1}
    files = sorted(tmp_path.glob("wandb/offline-*/*.wandb"))
    assert [step for path in files for step, _ in rows_in(path)] == [*range(13)]


UNTIL_WRITTEN = """\
import glob, time, wandb
run = wandb.init()
run.log({"label": "point-0-end"})
(path,), began = glob.glob("wandb/offline-run-*/*.wandb"), time.monotonic()
while b"point-0-end" not in open(path, "rb").read():
    assert time.monotonic() < began + 10, "W&B has kept its own interval of 15 s"
    time.sleep(0.01)
"""


def test_wandb_writes_a_point_soon_because_its_rank_may_be_killed(trial, tmp_path, script):
    pytest.importorskip("wandb")
    script.write_text(UNTIL_WRITTEN)
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    assert trial(tmp_path, script, variables=variables) == 0, read(tmp_path)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in QUIET_MLFLOW.items():
            patch.setenv(name, value)
        pytest.importorskip("mlflow")
        with mlflow_server(tmp_path_factory.mktemp("mlflow")) as url:
            yield url


@pytest.mark.parametrize("is_asynchronous", [False, True])
def test_mlflows_server_has_one_run_with_each_point_once(trial, tmp_path, script, store, is_asynchronous):
    client = pytest.importorskip("mlflow").MlflowClient(store)
    experiment = client.create_experiment(tmp_path.name)
    set_up = f"import mlflow\nmlflow.set_tracking_uri({store!r}); mlflow.start_run(experiment_id={experiment!r})\n"
    set_up += "mlflow.log_metric('size', 8)\n"
    set_up += "mlflow.log_params({'at': time.time()}); mlflow.log_param('pid', os.getpid())"
    if is_asynchronous:
        set_up += "\nos.environ['MLFLOW_ASYNC_LOGGING_BUFFERING_SECONDS'] = '1'; mlflow.config.enable_async_logging()"
    step = "mlflow.log_metric('total', total, 4 * epoch + step); mlflow.log_metrics({'epoch': epoch}, 4 * epoch + step)"
    step += "; mlflow.log_metric('stepless', 4 * epoch + step); mlflow.log_metric('by epoch', step, epoch)"
    # The kill comes between a point and the next snapshot.
    step += "; (epoch, step) == (1, 2) and 'NODE_FAILS' in os.environ and os.kill(os.getpid(), 9)"
    write(script, set_up, step=step, end="mlflow.flush_async_logging()")
    variables = OFFLINE | {"HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    assert trial(tmp_path, script, variables=variables | {"NODE_FAILS": "1"}) == KILLED, read(tmp_path)
    assert trial(tmp_path, script, variables=variables) == 0, read(tmp_path)
    (run,) = client.search_runs([experiment])
    histories = {key: client.get_metric_history(run.info.run_id, key) for key in run.data.metrics}
    steps = {key: sorted(point.step for point in points) for key, points in histories.items()}
    expected = {"size": [0], "total": [*range(12)], "epoch": [*range(12)]}
    assert steps == expected | {"stepless": [0] * 12, "by epoch": sorted([0, 1, 2] * 4)}
    assert sorted(point.value for point in histories["stepless"]) == [*range(12)]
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
