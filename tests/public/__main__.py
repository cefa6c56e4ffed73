"""``python -m public [--requirements] [--keep DIRECTORY] [NAME ...]``."""

import argparse
import sys
import tempfile
from pathlib import Path

from public.trainings import TRAININGS

parser = argparse.ArgumentParser()
parser.add_argument("names", nargs="*", default=list(TRAININGS), help=f"default: {' '.join(TRAININGS)}")
parser.add_argument("--requirements", action="store_true", help="only print each name with what it needs from PyPI")
parser.add_argument("--keep", type=Path, help="leave the runs in this directory")
arguments = parser.parse_args()
if unknown := set(arguments.names) - TRAININGS.keys():
    parser.error(f"no training is called {min(unknown)}: choose from {' '.join(TRAININGS)}")
wrong = 0
for name in arguments.names:
    if arguments.requirements:
        print(name, TRAININGS[name].requirements)
        continue
    from public.trial import try_training

    with tempfile.TemporaryDirectory() as scratch:
        is_right, report = try_training(TRAININGS[name], Path(arguments.keep or scratch, name).absolute())
    print(f"{name}: {'right' if is_right else 'WRONG'}: {report}", flush=True)
    wrong += not is_right
sys.exit(bool(wrong))
