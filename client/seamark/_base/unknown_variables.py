"""Finds the ``SEAMARK_`` variables that no part of Seamark reads, which are probably misspelled."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Mapping

from seamark._base import environment
from seamark._base.job_settings import SETTINGS

PREFIX = "SEAMARK_"
DAEMON_SECTIONS = ("AGENT", "COORDINATOR", "LIGHTHOUSE", "LOG", "PATHS", "SECURITY", "SUITE", "WEB")
SET_ELSEWHERE = (
    "AGENTS BIN BUCKET_SECRETS CODE_DIRECTORY EDITED_SOURCES INHERITED_OPEN_FILES JOB_TUNABLES KEPT_SOURCES LOG PART "
    "PEER PROGRAMS PROGRAM_LOG PROGRESS_FD RUN SEED SOURCE_LOG STATE STATE_DICT"
)
"""The variables that Seamark's daemons and tests set, besides those in ``environment``."""
MISSPELLED = 0.85
"""The similarity from which a name counts as a misspelling. Different timeouts are nearly that alike."""
OF_KUBERNETES = re.compile(r"_SERVICE_(HOST|PORT)|_PORT_\d+_")
"""Kubernetes sets such variables for each Service, and also ``NAME_PORT`` to a URL."""


def unknown_variables(environ: Mapping[str, str], daemon_settings: Collection[str] | None = None) -> list[str]:
    """Returns a warning for each such variable, with the name that it probably stands for.

    Args:
        daemon_settings: the variables of the daemons' settings. Without them, any name in their sections passes.
    """
    settings = [*SETTINGS, environment.CHECKPOINT_DIR, "SEAMARK_CONFIG", *(daemon_settings or ())]
    known = {*settings, *(PREFIX + name for name in SET_ELSEWHERE.split())}
    known.update(value for value in vars(environment).values() if isinstance(value, str))
    endings = [name.removeprefix(PREFIX) for name in settings]
    warnings = []
    for name in sorted(environ.keys() - known):
        ending = name.upper().removeprefix(PREFIX)
        if ending == name.upper() or OF_KUBERNETES.search(name) or environ[name].startswith(("tcp://", "udp://")):
            continue
        if daemon_settings is not None or ending.partition("_")[0] not in DAEMON_SECTIONS:
            nearest = difflib.get_close_matches(ending, endings, n=1, cutoff=MISSPELLED)
            if nearest:
                warnings.append(f"{name}: no such setting; did you mean {PREFIX}{nearest[0]}?")
            else:
                warnings.append(f"{name}: no such setting; if it was one, the changelog has its successor")
    return warnings
