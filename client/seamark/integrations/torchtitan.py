"""Resumes torchtitan's trainer from its latest snapshot after a failure.

    from seamark.integrations.torchtitan import enable_auto_resume

    enable_auto_resume()
    config.build().train()

``seamark run --auto-resume`` does the same for an unchanged script.
"""

from __future__ import annotations

from seamark._auto.adapters.attaching import attach


def enable_auto_resume() -> None:
    """Enables ``--auto-resume`` for torchtitan runs that start after this call. Call it in a script or a recipe.

    Under torchrun, running the script again resumes from the checkpoints that Seamark writes to ``dump_folder``.
    """
    attach("seamark._auto.trainers.torchtitan.loop")
