"""The code that a resume runs again before an inner loop sees the weights that it saw the first time. One rank."""

import textwrap
from pathlib import Path

import pytest

from seamark._base.environment import RESTART_ALL_EXIT_CODE
from support.proofs import cases
from support.trials import KILLED, notes, read

SETUP = """\
import copy, os, signal, sys, torch
from parts import build, finish, update
from seamark._storage.disk.disk_storage import wait_for_writes

model, optimizer = build()
rows = torch.randn(8, 4)


def show(value):
    # No resume cuts this record, so it has a value twice only if the code has seen it twice.
    print("  saw", float(value.sum()), file=sys.stderr, flush=True)


def train(steps=4):
    for step in range(steps):
        update(optimizer, model(torch.randn(4, 4)).square().mean())


"""
TOPS = {
    "forward pass": "show(model(rows).detach())",
    "evaluation loop": "total = 0\nfor row in rows.split(4):\n    total += model(row).detach()\nshow(total)",
    "attribute": "show(model[3].weight.detach())",
    "buffer": "show(model[1].running_mean)",
    "parameters": "show(sum(each.detach().sum() for each in model.parameters()))",
    "state_dict": "show(model.state_dict()['0.bias'])",
    "copy": "show(copy.deepcopy(model)[0].bias.detach())",
    "inference mode": "with torch.inference_mode():\n    show(model[0](rows))",
    "in one epoch only": "if epoch == 2:\n    show(model[0](rows).detach())",
    "pruning": "show(model[0].weight.detach())\nmodel[0].weight.data[epoch] = 0",
    "update": "show(model[0].bias.detach())\nupdate(optimizer, model(rows).square().mean())",
}


def in_epochs(top: str, epochs: int = 4) -> str:
    return f"for epoch in range({epochs}):\n{textwrap.indent(top, '    ')}\n    train()\n"


def seen(out: Path) -> list[str]:
    return [line for line in read(out).splitlines() if line.startswith("  saw")]


def check_resumes(trial, home: Path, script: Path, loops: str, *, step: int, ends_job: bool = False) -> Path:
    """Kills the script before the update of ``step``, and compares the resumed run with a plain one."""
    script.write_text(f"{SETUP}{loops}finish(model)\n")
    plain, out = home / "plain", home / "out"
    assert trial(plain, script, resumes=False) == 0, read(plain)
    backward_passes = [number for number, kind in enumerate(read(plain, "moments"), 1) if kind == "b"]
    assert trial(out, script, kill_at=backward_passes[step]) == KILLED, read(out)
    before = len(seen(out))
    if ends_job:
        assert trial(out, script, ends_job=True) == 0
    assert trial(out, script) == 0, read(out)
    assert read(out, "result") == read(plain, "result")
    assert set(seen(out)) == set(seen(plain))
    assert seen(out)[before] in seen(out)[:before], "the resume has not run the code again"
    return out


@pytest.mark.proof
@pytest.mark.parametrize("top", cases(TOPS))
def test_the_top_of_an_epoch_sees_its_first_weights(trial, tmp_path, script, top):
    out = check_resumes(trial, tmp_path, script, in_epochs(TOPS[top]), step=13 if top == "update" else 11)
    assert notes(out) == []


def test_a_new_job_has_the_first_weights_too(trial, tmp_path, script):
    check_resumes(trial, tmp_path, script, in_epochs(TOPS["forward pass"]), step=11, ends_job=True)


def test_the_first_weights_decide_whether_to_stop(trial, tmp_path, script):
    top = "show(model[1].num_batches_tracked)\nif model[1].num_batches_tracked > 4:\n    break"
    check_resumes(trial, tmp_path, script, in_epochs(top), step=7)


def test_each_of_two_nested_tops_has_its_own_weights(trial, tmp_path, script):
    inner = textwrap.indent(in_epochs(TOPS["attribute"], 3), "    ")
    check_resumes(trial, tmp_path, script, f"for turn in range(3):\n    {TOPS['forward pass']}\n{inner}", step=19)


@pytest.mark.parametrize("step", [7, 15], ids=["first epoch", "second epoch"])
def test_the_code_between_two_inner_loops_sees_its_first_weights(trial, tmp_path, script, step):
    loops = in_epochs(f"{TOPS['buffer']}\ntrain()\n{TOPS['attribute']}", 3)
    check_resumes(trial, tmp_path, script, loops, step=step)


@pytest.mark.proof
@pytest.mark.parametrize("alias", cases(["model[3].weight", "model[0].bias.data", "model[1].running_var"]))
def test_a_weight_in_a_variable_of_the_script_has_its_first_value(trial, tmp_path, script, alias):
    check_resumes(trial, tmp_path, script, f"kept = [{alias}]\n" + in_epochs("show(kept[0].detach())"), step=11)


@pytest.mark.parametrize(
    ("data", "place"), [("numpy.ones(50_000)", "data[7]"), ("[[1.0] for _ in range(999)]", "data[7][0]")]
)
def test_a_write_to_large_data_before_the_first_update_is_kept(trial, tmp_path, script, data, place):
    top = f"if epoch == 0:\n    {place} = 5.0\nshow(torch.tensor(epoch + {place}))"
    check_resumes(trial, tmp_path, script, f"import numpy\ndata = {data}\n{in_epochs(top)}", step=11)


def test_a_parameter_outside_of_any_model_has_its_first_value(trial, tmp_path, script):
    setup = "scale = torch.nn.Parameter(torch.ones(1))\noptimizer.add_param_group({'params': [scale]})\n"
    setup += "model.register_forward_hook(lambda layer, inputs, output: scale * output)\n"
    check_resumes(trial, tmp_path, script, setup + in_epochs("show(scale.detach())"), step=11)


def test_a_layer_that_the_epoch_has_unfrozen_has_its_first_weights(trial, tmp_path, script):
    setup = "model.register_buffer('base', torch.zeros(17 << 20, dtype=torch.uint8))\nmodel[0].requires_grad_(False)\n"
    top = "show(model[0].weight.detach())\nmodel[0].requires_grad_(epoch >= 2)"
    check_resumes(trial, tmp_path, script, setup + in_epochs(top), step=11)


def test_a_compiled_function_sees_its_first_weights(trial, tmp_path, script):
    setup = "score = torch.compile(lambda: model[0].weight.detach().sum(), backend='eager')\n"
    check_resumes(trial, tmp_path, script, setup + in_epochs("show(score())"), step=11)


@pytest.mark.proof
@pytest.mark.parametrize("leave", cases(["break", "return", "continue"]))
def test_a_resume_that_later_weights_lead_astray_falls_back(trial, tmp_path, script, leave):
    # No watch sees a tensor behind one of its methods.
    loops = textwrap.indent(in_epochs(f"if count() > 4:\n    {leave}"), "    ")
    script.write_text(f"{SETUP}count = model[1].num_batches_tracked.item\ndef main():\n{loops}main()\nfinish(model)\n")
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, script, resumes=False) == 0
    codes = [trial(out, script, kill_at=15), trial(out, script), trial(out, script)]
    assert codes == [KILLED, RESTART_ALL_EXIT_CODE, 0], read(out)
    assert read(out, "result") == read(plain, "result")


LATER = {
    "generator": ("stream = (rows + number for number in range(99))", "show(next(stream))", "pass"),
    "generator in a loop": (
        "import itertools\nstream = (rows + number for number in range(99))\n"
        "def evaluate(batches):\n    for batch in itertools.islice(batches, 2):\n        show(batch)",
        "evaluate(stream)",
        "pass",
    ),
    "moments": ("", "show(torch.tensor([each['exp_avg'].sum() for each in optimizer.state.values()]))", "pass"),
    "moments in a function": (
        "def report(given):\n    show(given.state[model[0].weight].get('exp_avg', rows))",
        "report(optimizer)",
        "pass",
    ),
    "state_dict": ("", "show(optimizer.state_dict()['state'].get(0, {}).get('exp_avg', rows))", "pass"),
    "large tensor": ("scores = torch.zeros(300_000)", "show(scores)", "scores[step] += 1"),
    "replaced tensor": ("scores = torch.zeros(300_000)", "show(scores)", "scores = scores + 1"),
    "attribute": (
        "class Miner:\n    def report(self):\n        show(self.scores)\n"
        "miner = Miner()\nminer.scores = torch.zeros(300_000)",
        "miner.report()",
        "miner.scores[step] += 1",
    ),
    "persistent workers": (
        "class Visited(torch.utils.data.Dataset):\n    def __len__(self):\n        return 2\n"
        "    def __getitem__(self, index):\n        self.visits += 1\n        return self.visits[0].clone()\n"
        "visited = Visited()\nvisited.visits = torch.zeros(300_000)\n"
        "loader = torch.utils.data.DataLoader(visited, 2, num_workers=1, persistent_workers=True)",
        "for batch in loader:\n    show(batch)",
        "pass",
    ),
}
STEPS = """\
for step in range(4):
    update(optimizer, model(torch.randn(4, 4)).square().mean())
    wait_for_writes()
    {}
"""


def with_steps(top: str, step: str) -> str:
    return "for epoch in range(4):\n" + textwrap.indent(f"{top}\n{STEPS.format(step)}", "    ")


@pytest.mark.proof
@pytest.mark.parametrize("kind", cases(LATER))
def test_a_top_that_reads_state_which_is_not_kept_is_repeated_from_the_anchor(trial, tmp_path, script, kind):
    setup, top, step = LATER[kind]
    out = check_resumes(trial, tmp_path, script, f"{setup}\n{with_steps(top, step)}", step=15)
    assert "falls back to the start of the epoch" in read(out)


def test_an_inner_epoch_is_no_anchor_for_an_outer_top_that_reads_such_state(trial, tmp_path, script):
    inner = textwrap.indent(with_steps("pass", "scores[step] += 1"), "    ")
    loops = f"scores = torch.zeros(300_000)\nfor turn in range(3):\n    show(scores)\n{inner}"
    check_resumes(trial, tmp_path, script, loops, step=43)


def test_the_code_between_two_inner_loops_may_read_what_the_first_has_made_large(trial, tmp_path, script):
    first = STEPS.format("kept.append(torch.ones(300_000))")
    loops = with_steps(f"kept.clear()\n{first}show(torch.cat(kept))", "kept[step] += 1")
    out = check_resumes(trial, tmp_path, script, f"kept = []\n{loops}", step=23)
    assert "falls back to the start of the epoch" in read(out)


def test_an_ordinary_top_resumes_from_the_snapshot_although_the_steps_use_such_state(trial, tmp_path, script):
    setup = """\
scores, losses = torch.zeros(300_000), []
stream = (number for number in range(99))
loader = torch.utils.data.DataLoader(rows, 4)

def rate_of(optimizer):
    return optimizer.param_groups[0]["lr"] + optimizer.state_dict()["param_groups"][0]["lr"]
"""
    top = "model.train()\nlosses.clear()\nfor batch in loader:\n    show(model(batch).detach() * rate_of(optimizer))"
    step = "scores[step] += next(stream); losses += [0.0] * 9999"
    assert notes(check_resumes(trial, tmp_path, script, setup + with_steps(top, step), step=11)) == []


def test_the_state_of_a_trainer_is_not_that_of_its_optimizer(trial, tmp_path, script):
    setup = """\
import types
engine = types.SimpleNamespace(state=types.SimpleNamespace(scale=2.0))

def report(engine, optimizer):
    show(rows * getattr(engine.state, "scale") * engine.state.scale * optimizer.param_groups[0]["lr"])
"""
    loops = with_steps("report(engine, optimizer)", "pass")
    assert notes(check_resumes(trial, tmp_path, script, setup + loops, step=15)) == []


def test_an_error_at_the_top_of_a_resumed_epoch_is_no_reason_to_fall(trial, tmp_path, script):
    script.write_text(SETUP + in_epochs("if os.path.exists('../broken'):\n    raise OSError"))
    out = tmp_path / "out"
    assert trial(out, script, kill_at=15) == KILLED
    (tmp_path / "broken").touch()
    assert trial(out, script) == 1
    (tmp_path / "broken").unlink()
    assert trial(out, script) == 0
    assert "falls back" not in read(out)


KEPT = """\
from seamark._state.first_weights import FirstWeights

keep = FirstWeights._keep
FirstWeights._keep = lambda *arguments: print("  copy", file=sys.stderr) or keep(*arguments)
"""


@pytest.mark.parametrize(
    "loops",
    [
        pytest.param(in_epochs("model.train()\nmodel[1].eval()\noptimizer.zero_grad()"), id="flags"),
        pytest.param(in_epochs("pass") + "    for row in rows.split(4):\n        model(row)\n", id="evaluation last"),
        pytest.param(in_epochs("model(rows)", epochs=1), id="one epoch"),
        pytest.param(
            "for epoch in range(3):\n"
            "    for index, batch in enumerate(torch.utils.data.DataLoader(rows, 2)):\n"
            "        model(batch).sum().backward()\n"
            "        if index % 2:\n"
            "            optimizer.step()\n",
            id="accumulation",
        ),
    ],
)
def test_no_weights_are_copied_for_code_that_needs_none(trial, tmp_path, script, loops):
    script.write_text(SETUP + KEPT + loops)
    assert trial(tmp_path, script) == 0, read(tmp_path)
    assert "  copy" not in read(tmp_path)


def test_an_evaluation_at_the_end_costs_a_copy_only_in_the_first_epoch(trial, tmp_path, script):
    script.write_text(SETUP + KEPT + in_epochs("pass") + "    model(rows)\n")
    assert trial(tmp_path, script) == 0, read(tmp_path)
    assert read(tmp_path).count("  copy") == 1


def test_sigterm_waits_for_the_end_of_a_short_epoch_that_was_not_worth_a_copy(trial, tmp_path, script):
    setup = """\
from seamark._state import first_weights

first_weights.SHARE, first_weights.MOST_AT_ONCE = 0.0, 0.0
"""
    loops = """\
for epoch in range(60):
    show(model[0].weight.detach())
    for step in range(7):
        update(optimizer, model(torch.randn(4, 4)).square().mean())
        if (epoch, step) == (50, 1) and "STOPS" in os.environ:
            os.kill(os.getpid(), signal.SIGTERM)
finish(model)
"""
    script.write_text(SETUP + setup + loops)
    plain, out = tmp_path / "plain", tmp_path / "out"
    assert trial(plain, script, resumes=False) == 0
    assert trial(out, script, rare=True, variables={"STOPS": "1"}) == 128 + 15, read(out)
    assert trial(out, script, rare=True) == 0, read(out)
    assert read(out, "result") == read(plain, "result")
    assert set(seen(out)) == set(seen(plain))
    assert read(out, "moments").count("u") <= 60 * 7 + 1


def test_a_host_without_memory_for_the_weights_notes_an_obstacle(trial, tmp_path, script):
    setup = "model.register_parameter('large', torch.nn.Parameter(torch.zeros(5 << 20)))\n"
    end = "from seamark._state.known_losses import known_obstacles\nprint(known_obstacles())\n"
    script.write_text(SETUP + setup + in_epochs(f"{TOPS['attribute']}\n{end}", 2))
    assert trial(tmp_path, script, variables={"SEAMARK_SNAPSHOT_MEGABYTES": "50"}) == 0, read(tmp_path)
    assert "uses weights that the host has no memory to keep', rung=<Rung.ANCHOR" in read(tmp_path)
