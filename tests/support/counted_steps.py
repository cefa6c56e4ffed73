"""Checks that a step between two votes only counts, with ``programs/counted_steps.py`` and the default settings."""

import json
from pathlib import Path
from statistics import median_low

from support.checkout import PROGRAMS
from support.standalone import standalone


def counted_steps(home: Path, loop: str, device: str, ranks: int, parameters: int) -> list[dict[str, int]]:
    options = ["--nproc-per-node", str(ranks), *["--auto-resume"] * (loop != "track")]
    script = {"script": PROGRAMS / "counted_steps.py", "arguments": (loop, device, str(parameters))}
    with standalone(home, *options, prefix=("env", "--chdir", str(home)), **script) as run:
        assert run.finish(400) == 0, run.text()
    return json.loads((home / "counts.json").read_text())


def check_that_steps_only_count(home: Path, loop: str, device: str, ranks: int) -> None:
    calls = []
    for parameters in (5, 50):
        steps = counted_steps(home, loop, device, ranks, parameters)
        kinds = ["digests", "collectives", *["waits"] * (device == "cuda")]
        assert all(any(step.get(kind) for step in steps) for kind in kinds), "the counting does not work"
        # The credit has ended by then, and the list of losses has grown from one stretch to the next.
        for stretch in (steps[-200:-100], steps[-100:]):
            quiet = [step["calls"] for step in stretch if not any(map(step.get, kinds))]
            assert len(quiet) > 50, stretch
            calls.append(min(quiet))
            assert median_low(quiet) < 2 * min(quiet)
    print(f"{loop}: calls in a step without a snapshot: {calls}")
    # A walk would add at least 45 calls for the parameters, or 100 for the losses.
    assert max(calls) - min(calls) < 10, calls
