"""``unknown_version.py transformers|lightning``: runs that trainer's script as if its adapter needed a further name."""

import runpy
import sys
from pathlib import Path

if sys.argv[1] == "transformers":
    from seamark._auto.trainers import transformers as adapter
else:
    from seamark._auto.trainers.lightning import loop as adapter

adapter.NEEDED += ("renamed",)
runpy.run_path(str(Path(__file__).with_name(f"{sys.argv[1]}_trainer.py")), run_name="__main__")
