"""Pure functions for a run's identity, and for matching file names that differ between its attempts."""

from __future__ import annotations

import re
import time
import zlib
from collections.abc import Mapping, Sequence

from seamark._base.environment import PARENT_STEP, RESUME_FROM, SKIP_STEPS
from seamark._worker.host.launched import checksum_of

OUTPUTS = "outputs"
"""The folder in a run's directory that has the copies of its outputs."""
DIRECTORY = "_seamark"
"""The prefix of Seamark's directory names. transformers does not upload names that start with an underscore."""
TASK_VARIABLES = (
    "SLURM_ARRAY_TASK_ID", "PBS_ARRAY_INDEX", "PBS_ARRAYID", "LSB_JOBINDEX", "SGE_TASK_ID", "AWS_BATCH_JOB_ARRAY_INDEX",
    "NNI_TRIAL_JOB_ID",
)  # fmt: skip
ADDRESS = re.compile(
    r"((?:--|\b)(?:(?:master|main.process|rdzv|head)[-_](?:addr|address|ip|port|endpoint|id)|dist.url|init.method"
    r"|(?:node|machine).rank)[=\s\0])[^\s\0]+",
    re.IGNORECASE,
)
"""An option of a launcher or script whose value is new in each allocation."""
MONTH = "Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
STAMP = re.compile(rf"(?:(?:{MONTH})[-_ ]?)?\d(?:[-_.:/ Thm]{{0,2}}(?:\d|{MONTH})){{5,}}")
UUID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
VARYING = re.compile(rf"{UUID}|(?<![a-z])[0-9a-f]{{6,}}|{MONTH}|[-_\d]")
ID = re.compile(rf"{UUID}|(?<![a-z0-9])[0-9a-f]{{8,}}(?![-_.:a-z0-9])|{STAMP.pattern}")
"""A random ID or a timestamp in a name."""


def checksum(text: object) -> int:
    """A CRC32 that is equal in all processes. It also accepts file names that are not valid UTF-8."""
    return zlib.crc32(ascii(text).encode())


def task_of(environ: Mapping[str, str]) -> list[str]:
    """Returns the environment entries that distinguish array tasks or sweep trials with the same command."""
    names = (*TASK_VARIABLES, "WANDB_RUN_ID") if "WANDB_SWEEP_ID" in environ else TASK_VARIABLES
    return [f"{name}={environ[name]}" for name in names if name in environ]


def identity_of(command: Sequence[str], environ: Mapping[str, str]) -> str:
    """Returns the name of a run's directory. Stored runs are found by it, so it must stay the same for a command."""
    words = ADDRESS.sub(r"\1", "\0".join(command)).split("\0")
    if RESUME_FROM in environ:
        words += [environ.get(name, "") for name in (RESUME_FROM, PARENT_STEP, SKIP_STEPS)]
    return f"{DIRECTORY}-{checksum_of([*words, *task_of(environ)]):08x}"


def pattern_of(name: str, host: str = "") -> int:
    """Returns a checksum of ``name`` that ignores timestamps, numbers, hexadecimal ids and the host name."""
    return checksum(VARYING.sub("", name.replace(f"_{host}", "") if host else name))


def has_time(text: str, since: float, now: float) -> bool:
    """Whether ``text`` contains a date or time, in a common format, that matches ``since`` or ``now``."""
    if not (stamps := [re.sub(r"[\W_Thm]", "", stamp) for stamp in STAMP.findall(text)]):
        return False
    moments = [convert(moment) for moment in (since, now) for convert in (time.localtime, time.gmtime)]
    signs = {time.strftime(form, moment) for moment in moments for form in ("%m%d", "%d%m", "%b%d", "%d%b", "%H%M")}
    signs |= {str(int(moment))[:6] for moment in (since, now)}
    return any(sign in stamp for stamp in stamps for sign in signs)


def with_stamps(text: str, stamps: Sequence[str]) -> str:
    """Replaces the timestamps in ``text`` with ``stamps``. Returns ``text`` unchanged if their counts differ."""
    parts = STAMP.split(text)
    return "".join(map("".join, zip(parts, [*stamps, ""], strict=True))) if len(parts) == len(stamps) + 1 else text


def is_below(path: str, directory: str) -> bool:
    """Whether ``path`` is ``directory``, or is in it."""
    return f"{path}/".startswith(f"{directory.rstrip('/')}/")


def portable(path: str, roots: Mapping[str, str]) -> str:
    """Replaces the root of an absolute path with its name in ``roots``, so that it survives a new mount point."""
    for name, root in roots.items():
        if f"{path}/".startswith(f"{root}/"):
            return name + path.removeprefix(root)
    return path


def absolute(path: str, roots: Mapping[str, str]) -> str:
    """Undoes `portable`."""
    for name, root in roots.items():
        if f"{path}/".startswith(f"{name}/"):
            return root + path.removeprefix(name)
    return path
