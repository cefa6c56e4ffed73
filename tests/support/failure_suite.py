"""The failures that each kind of loop has to survive with the default settings, and the jobs that cause them."""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import NamedTuple

import psutil

from support import with_torchtitan
from support.checkout import PROGRAMS
from support.standalone import Standalone, descendants_of, standalone, wait_for
from support.unchanged_scripts import WITH_FAULTS, steps_by_process, train_plainly
from support.with_lightning import LIGHTNING

SCRIPTS, TIMEOUT = PROGRAMS / "adapters", 600.0


class Adapter(NamedTuple):
    """A kind of loop. ``--preload`` only saves time, and ``reference`` is the script without Seamark's calls."""

    command: list[str | Path]
    options: tuple[str, ...]
    steps: int = 48
    reference: list[Path] | None = None
    ranks: int = 2


def unchanged(script: str, module: str, *arguments: str) -> Adapter:
    return Adapter(
        [SCRIPTS / script, *arguments], ("--auto-resume", "--preload", f"numpy,torch,torch._dynamo,{module}")
    )


def with_fsdp1(*arguments: str, ranks: int = 2) -> Adapter:
    return unchanged("fsdp1_loop.py", "torch.distributed.fsdp", *arguments)._replace(ranks=ranks)


def with_torchao(kind: str) -> Adapter:
    return unchanged("torchao_loop.py", "torch.distributed.fsdp,torchao.float8,torchao.optim", kind)


ADAPTERS = {
    "custom": Adapter([SCRIPTS / "custom_loop.py"], ("--auto-resume",)),
    "track": Adapter([SCRIPTS / "tracked_loop.py"], (), reference=[SCRIPTS / "custom_loop.py"]),
    "fsdp1": with_fsdp1("full", "flat", "float32"),
    "fsdp1-mixed": with_fsdp1("full", "original", "bfloat16"),
    "fsdp1-hybrid": with_fsdp1("hybrid", "flat", "bfloat16", ranks=4),
    "torchao-adamw8bit": with_torchao("adamw8bit"),
    "torchao-float8": with_torchao("float8"),
    "transformers": unchanged("transformers_trainer.py", "transformers.trainer"),
    "bitsandbytes": unchanged("transformers_trainer.py", "transformers.trainer", "adamw_bnb_8bit"),
    "lightning": unchanged("lightning_trainer.py", LIGHTNING),
    "deepspeed": unchanged("deepspeed_loop.py", "torch.utils.cpp_extension,deepspeed"),
    "torchtitan": Adapter(
        with_torchtitan.titan("without_checkpoints"), ("--auto-resume", *with_torchtitan.PRELOAD), steps=24
    ),
}


def job_of(adapter: Adapter, out: Path, faults: str) -> tuple[tuple[str, ...], dict]:
    arguments = (str(out), faults, *map(str, adapter.command))
    out.mkdir(exist_ok=True)
    script = {"script": WITH_FAULTS, "arguments": arguments, "prefix": ("env", "--chdir", str(out))}
    return ("--nproc-per-node", str(adapter.ranks), *adapter.options), script


def run_job(home: Path, adapter: Adapter, out: Path, faults: str, code: int = 0) -> str:
    """Returns the terminal's text."""
    options, script = job_of(adapter, out, faults)
    with standalone(home, *options, **script) as run:
        assert run.finish(TIMEOUT) == code, run.text() + run.logs()
        return " ".join(run.text().split())


def lose_the_host(home: Path, adapter: Adapter, out: Path, faults: str, last_fault: Path) -> str:
    """Runs a job until a fault, and kills all its processes at once, so that none can save."""
    options, script = job_of(adapter, out, faults)
    with contextlib.closing(Standalone(home, *options, **script)) as run, run.temporary:
        wait_for("the last fault", lambda: run.check_alive() or last_fault.exists(), TIMEOUT)
        command = psutil.Process(run.process.pid)
        processes = [command, *command.children(recursive=True)]
        for end in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    end(process)
        run.finish()
        wait_for("the end of the job's processes", lambda: not descendants_of(str(home)))
        return " ".join(run.text().split())


def spans(out: Path, plain: Path, rank: int) -> list[range]:
    """The steps that each process of a rank has made, which must be consecutive steps of the plain run."""
    (expected,), found = steps_by_process(plain, rank), []
    for steps in steps_by_process(out, rank):
        assert steps[0] in expected, f"rank {rank} has resumed with another state, after {found}"
        first = expected.index(steps[0])
        assert steps == expected[first : first + len(steps)], f"rank {rank} differs after its resume at {first}"
        found.append(range(first, first + len(steps)))
    assert {step for span in found for step in span} == set(range(len(expected)))
    return found


def results(out: Path) -> dict[str, object]:
    return {path.name: json.loads(path.read_text()) for path in out.glob("result-*.json")}


def check_failures(home: Path, adapter: Adapter) -> None:
    """One run of three jobs survives each kind of failure, and each of its steps has the bits of torchrun."""
    out, eighth = home / "out", adapter.steps // 8
    faults = f"start:0,term:3,update:{5 * eighth},restore:1,error:{6 * eighth},pause:{7 * eighth},end:0"

    # A kill before the first snapshot, and SIGTERM.
    terminal = run_job(home / "1", adapter, out, faults, code=143)
    assert "newest saved state is step" in terminal
    # The same command again: a kill, another one during the resume, an exception, and the loss of the host's memory.
    terminal += lose_the_host(home / "2", adapter, out, faults, out / "fault_5")
    # The same command on a new host, and a kill after the loop's end.
    terminal += run_job(home / "3", adapter, out, faults)

    assert len(list(out.glob("fault_*"))) == faults.count(":"), terminal
    plain = train_plainly(home / "plain", adapter.reference or adapter.command, ranks=adapter.ranks, timeout=TIMEOUT)
    assert results(out) == results(plain)
    for rank in range(adapter.ranks):
        first, *later = spans(out, plain, rank)
        after_sigterm, after_kill, after_exception, on_new_host, *after_the_end = later
        assert after_sigterm.start == first.stop, "SIGTERM loses no step"
        assert after_exception.start >= after_kill.start > after_sigterm.start, "these resume from memory"
        assert on_new_host.start >= first.stop, "this resumes from the disk"
        assert all(span.start > on_new_host.start for span in after_the_end), "this resumes from memory"
    assert not re.search("differ|without auto-resume|[Nn]ot restored|internal error", terminal), terminal
    assert not list(out.rglob("_seamark*"))
