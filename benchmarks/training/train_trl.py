"""The training of `auto_resume.py`: ``train_trl.py SYSTEM ARGUMENTS`` runs TRL's own script, and reports each step."""

from __future__ import annotations

import importlib
import json
import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any

began, imports, protection = time.monotonic(), 0.0, 0.0
find_and_load, depth = importlib._bootstrap._find_and_load, 0


def timed_import(*arguments: Any) -> Any:
    """Python calls this for each module that it has not loaded yet, so the imports inside functions count too."""
    global imports, depth
    start, depth = time.monotonic(), depth + 1
    try:
        return find_and_load(*arguments)
    finally:
        depth -= 1
        imports += 0.0 if depth else time.monotonic() - start


importlib._bootstrap._find_and_load = timed_import

import transformers.trainer  # noqa: E402
from transformers import TrainerCallback  # noqa: E402


class Report(TrainerCallback):
    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        global protection
        line = {"rank": args.process_index, "pid": os.getpid(), "at": time.monotonic(), "step": state.global_step}
        # With an opener, --auto-resume does not take the file for a log, and leaves the repeated steps in it.
        with open(f"{os.environ['BENCHMARK_REPORTS']}/{os.getpid()}.jsonl", "a", opener=os.open) as file:
            file.write(json.dumps(line | {"began": began, "imports": imports, "protection": protection}) + "\n")
        protection = 0.0


def count_time_of(owner: Any, name: str) -> None:
    method = getattr(owner, name)

    def timed(*arguments: Any) -> None:
        global protection
        start = time.monotonic()
        method(*arguments)
        protection += time.monotonic() - start

    setattr(owner, name, timed)


transformers.trainer.DEFAULT_CALLBACKS.append(Report)
if sys.argv.pop(1) == "auto-resume":
    from seamark._engine.lifecycle import Lifecycle

    count_time_of(Lifecycle, "step_begins")
    count_time_of(Lifecycle, "step_ended")
else:
    sys.argv += ["--save_steps", "20"]
    # The trainer writes this file last. Its own search would also find a checkpoint that a kill has interrupted.
    if complete := list(Path("finetuned").glob("checkpoint-*/trainer_state.json")):
        sys.argv += ["--resume_from_checkpoint", str(max(complete, key=os.path.getmtime).parent)]
runpy.run_module("trl.scripts.sft", run_name="__main__", alter_sys=True)
