"""Ranks move to a warm spare at a drain and at the loss of their host, and the training has the bits of a calm one."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from harness.moving import PATIENCE, RANKS, Moving
from harness.network import Network, NoNamespaces
from support.standalone import wait_for
from support.suite import suite
from support.unchanged_scripts import WITH_FAULTS, WITH_TRANSFORMERS, check_same_training, train_plainly

pytestmark = [pytest.mark.long, pytest.mark.chaos, pytest.mark.timeout(900)]

SLOWLY = """
import os, runpy, sys, time
with open(os.path.join(os.path.dirname(__file__), "ahead"), "a") as file:
    print("transformers.trainer" in sys.modules, file=file)
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from seamark._worker.stops.preemption import has_sigterm

def wait_for_the_move(*_):
    while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.path.exists("rank_0.jsonl") and not has_sigterm():
        time.sleep(0.05)

register_optimizer_step_post_hook(wait_for_the_move)
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


@contextmanager
def training(home: Path, kind: str, step: float) -> Iterator[Moving]:
    try:
        network = Network(RANKS + 2)
    except (NoNamespaces, OSError) as error:
        pytest.skip(f"needs root, network namespaces and TUN devices: {error}")
    with network, Moving(home, network) as hosts:
        hosts.train(kind, step)
        yield hosts


@pytest.mark.parametrize("kind", ["live", "tracked"])
def test_a_job_trains_while_its_next_host_is_prepared(kind: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    with training(tmp_path_factory.mktemp("m"), kind, 0.1) as hosts:
        drained, free = hosts.last(0), hosts.free_node()
        assert f"rank 0 moves to {free}" in hosts.command("drain", drained["node"])
        hosts.wait_replaced(drained["pid"])
        assert (hosts.times_warm(free), hosts.last(0)["node"]) == (1, free)
        steps = [line["step"] for line in hosts.lines() if line["rank"] == 0]
        assert steps == list(range(len(steps))), "a drain repeats no step"

        hosts.command("undrain", drained["node"])
        hosts.wait("a warm spare", lambda: hosts.times_warm(drained["node"]) > 0, PATIENCE)
        lost = hosts.last(1)
        hosts.power_off(lost["node"])
        hosts.wait_replaced(lost["pid"])
        assert hosts.last(1)["node"] == drained["node"]
        weights = {(line["step"], line["weights"]) for line in hosts.lines()}
        hosts.boot(lost["node"])

    with training(tmp_path_factory.mktemp("m"), kind, 0.0) as calm:
        calm.wait_steps(len(weights))
        assert weights <= {(line["step"], line["weights"]) for line in calm.lines()}


def test_an_auto_resumed_job_moves_to_spares_that_have_its_imports(tmp_path_factory: pytest.TempPathFactory) -> None:
    home = tmp_path_factory.mktemp("a")
    (script := home / "slowly.py").write_text(SLOWLY)
    arguments = (str(WITH_FAULTS), str(home / "out"), "none", str(WITH_TRANSFORMERS))
    with suite(home / "s", agents=2, slots=1) as two:
        run = two.run(home, "--auto-resume", "--env", "SEAMARK_STEP_TIMEOUT=none", script=script, arguments=arguments)
        with closing(run):
            wait_for("a step", (home / "out/rank_0.jsonl").exists, PATIENCE)
            (member,) = two.status()["coordinator"]["members"][run.name]
            assert "the job trains until then" in two.command("drain", member["node"])
            assert run.finish(600.0) == 0, run.text()
    assert (home / "ahead").read_text().split() == ["False", "True"]
    plain = train_plainly(home / "plain", [WITH_TRANSFORMERS], ranks=1)
    assert check_same_training(home / "out", plain, ranks=1) == [0]
