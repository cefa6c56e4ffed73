"""Resumes torchtitan's trainer from its latest snapshot after a failure, without ``seamark run --auto-resume``::

from seamark.integrations.torchtitan import enable_auto_resume

enable_auto_resume()
config.build().train()
"""

from __future__ import annotations

from seamark.integrations import auto_resume


def enable_auto_resume() -> None:
    """Does what the flag does, for the trainings that begin afterwards. Call it in a script or in a recipe.

    Under torchrun, a new run continues from the state that it writes to ``dump_folder``.
    """
    auto_resume.attach("seamark.integrations.torchtitan_loop")
