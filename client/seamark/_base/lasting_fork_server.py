"""The fork server of ``multiprocessing`` imports this module, and then outlives SIGTERM (``_torch/loader_sigterm.py``).

It still exits with the last process that uses it.
"""

import os
import signal
import sys


def _ignore(*_: object) -> None:
    """A handler that `_restore_default` can tell from a script's ``SIG_IGN``."""


def _restore_default() -> None:
    if signal.getsignal(signal.SIGTERM) is _ignore:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


# A tool that imports all modules is no fork server.
_is_server = any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv)
if _is_server and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    signal.signal(signal.SIGTERM, _ignore)
    os.register_at_fork(after_in_child=_restore_default)
