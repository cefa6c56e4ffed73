"""Writes the files of a second run into its working directory, and keeps the logs open, as a training script does.

An order is a line of JSON with a file's name and a text. A log gets the text appended, and a checkpoint is replaced.
"""

import contextlib
import json
import sys
from pathlib import Path

with contextlib.ExitStack() as stack:
    logs = {}
    for order in sys.stdin:
        name, text = json.loads(order)
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".pt":
            draft = path.with_suffix(".new")
            draft.write_text(text)
            draft.replace(path)
        else:
            if name not in logs:
                logs[name] = stack.enter_context(path.open("w"))
            print(text, end="", file=logs[name], flush=True)
        print("written", flush=True)
