"""Continues the script's W&B run, and the files in its directory."""

from __future__ import annotations

import contextlib
import glob
import os
from typing import Any

from seamark._auto.files import spelling
from seamark._auto.hooks.callers import folder_of_script
from seamark._auto.hooks.trackers import wandb_rows
from seamark._auto.hooks.trackers.runs import after_rollback, next_run, note_run
from seamark._auto.run.script_run import ScriptRun, current_run
from seamark._base.job_settings import LOGGER_TIMEOUT
from seamark._base.patching import patch
from seamark._worker.connection.notices import tell_user

WANDB_FLUSH, WANDB_FLUSH_SECONDS = "x_transaction_log_flush_interval", 0.1
"""W&B can't flush on request. Its process writes every 15 s by default, and drops the rest if the rank is killed."""


def patch_init(wandb: Any) -> None:
    """Patches ``wandb.init`` to reopen the earlier attempt's run."""
    original = wandb.init

    def init(*arguments: Any, **named: Any) -> Any:
        script = current_run()
        if script is None or (wandb.run is not None and not named.get("reinit")):
            return original(*arguments, **named)
        name, first = next_run(script, "wandb")
        settings = named.get("settings") or {}
        first, new_at = after_rollback(script, name, first) if first else (None, 0)

        def given(option: str, setting: str) -> Any:
            value = settings.get(setting) if isinstance(settings, dict) else getattr(settings, setting, None)
            # For W&B, resume=False is the same as no value.
            return named.get(option) or value or os.environ.get(f"WANDB_{setting.upper()}") or None

        is_free = given("resume", "resume") in (None, "allow") and given("id", "run_id") in (None, first)
        if (
            first
            and not new_at
            and is_free
            and not any(given(option, option) for option in ("resume_from", "fork_from"))
        ):
            # The configuration may have a new port or the new name of the output directory.
            named = {"allow_val_change": True, **named, "id": first, "resume": "allow"}
        _flush_often(wandb)
        # W&B may be the first to create the script's output folder.
        with folder_of_script(given("dir", "root_dir") or os.environ.get("WANDB_DIR")):
            run = original(*arguments, **named)
        feed = wandb_rows.follow(script, run, is_attached=False)
        if name and isinstance(run.id, str):
            earlier = _earlier_directories(script, name, run.dir, is_resumed=bool(first))
            _link_earlier_files(script, earlier, run.dir)
            if feed and run.offline:
                feed.skip_rows_in(earlier)
            if first and (text := _wandb_note(first, run.id, new_at)):
                tell_user(text)
            note_run(script, name, run.id, new_at)
        if feed:
            feed.catch_up()
        return run

    patch(wandb, "init", init)


def _flush_often(wandb: Any) -> None:
    """Shortens the flush interval of W&B's session, unless the user has set one. ``wandb.init`` may override it."""
    if WANDB_FLUSH in getattr(wandb.Settings, "model_fields", ()) and LOGGER_TIMEOUT.read():
        settings = wandb.sdk.wandb_setup.singleton().settings
        if WANDB_FLUSH not in settings.model_fields_set:
            setattr(settings, WANDB_FLUSH, WANDB_FLUSH_SECONDS)


def _earlier_directories(script: ScriptRun, name: str, directory: str, *, is_resumed: bool) -> list[str]:
    """Records the new ``run.dir`` of a W&B run, and returns those of its earlier attempts, the oldest first."""
    note = f"directories of {name}"
    earlier = script.notes.get(note, []) if is_resumed else []
    script.note(note, [*earlier, script.record.portable(spelling.spelled(directory))])
    return [script.record.absolute(each) for each in earlier]


def _link_earlier_files(script: ScriptRun, earlier: list[str], directory: str) -> None:
    """Links into the new ``run.dir`` of a resumed W&B run what the script has written into the earlier ones."""
    for before in reversed(earlier):
        for entry in glob.glob("*", root_dir=before, include_hidden=True):
            if script.outputs.journal.has(path := os.path.join(before, entry)) and not os.path.islink(path):
                # A later attempt may have replaced the file.
                with contextlib.suppress(OSError):
                    os.symlink(os.path.relpath(path, directory), os.path.join(directory, entry))


def _wandb_note(first: str, now: str, gone_back_to: int) -> str:
    """Returns what the user must know if the W&B run ``now`` follows the run ``first``; empty if it continues that."""
    if gone_back_to and now == first:
        return (
            f"W&B keeps the points of its run {first} after step {gone_back_to}, and drops new ones for the same "
            "steps. To see them, give wandb.init another id, or none"
        )
    if gone_back_to:
        return f"W&B drops points for steps that it has already, so --resume-step begins a new W&B run after {first}"
    if now != first:
        return (
            "W&B begins another run at each restart, because wandb.init gets another id, or a setting that prevents "
            "a resume. Without these, Seamark continues the first run"
        )
    return ""
