"""Python imports this module when it starts. It brings ``--auto-resume`` into a program that may become a rank.

In a restart after an edit, it also gives the program the job's copies of the edited files.

That program may run in any Python, also in an old one, or in one that lacks the packages which Seamark needs.
"""

import importlib
import os
import sys


class _TellAtTorch:
    """An import hook that reports a failure to load Seamark only once torch loads, as most programs never train."""

    def __init__(self, error: Exception) -> None:
        self._text = (
            f"seamark: {sys.executable} runs without --auto-resume, because it can't import Seamark ({error}): "
            "install Seamark for that Python\n"
        )

    def find_spec(self, name: str, *_: object) -> None:
        if name == "torch":
            sys.stderr.write(self._text)
            self._text = ""


def _run_hidden_module() -> None:
    """Imports the user's or the system's ``sitecustomize`` module, which this module shadows."""
    own = sys.modules.pop(__name__)
    sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
    try:
        importlib.import_module(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    try:
        _run_hidden_module()
    finally:
        try:
            if "SEAMARK_SHELL" in os.environ and "SEAMARK_WORKER" in os.environ:
                importlib.import_module("seamark._worker.shell.stand_in").fork_program()
            if "SEAMARK_VERIFY_RUN" in os.environ:
                importlib.import_module("seamark._verifying.installing").install_below_command()
            has_hooks = "SEAMARK_WORKER" in os.environ and "SEAMARK_AUTO_RESUME" in os.environ
            # Without hooks, Python reads a script by itself, and that needs the modules of its own version.
            if "SEAMARK_EDITED_SOURCES" in os.environ and (has_hooks or sys.argv[0] in ("-c", "-m")):
                importlib.import_module("seamark._base.kept_sources").serve(is_quiet=sys.argv[0] == "-c")
            if has_hooks:
                importlib.import_module("seamark._auto.install.launched_programs").install()
        except Exception as error:
            sys.meta_path.insert(0, _TellAtTorch(error))
