"""Declares each environment variable by which a user configures a job.

``scripts/generate_docs.py`` writes the manual's tables from these declarations. Fork servers load this module by its
path, so its imports are relative.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from .setting_types import Choice, Count, Duration, JobSetting, Location, Port, Several, Share, Switch, Text

Overhead = float | Literal["auto"] | None

DAY = 86_400.0
TIMEOUT = Duration(unlimited=0.0, longest=1e9 - 1)
"""A timeout of the ranks and the agent, for which 0.0 means no limit."""
INTERVAL = Duration(allows_zero=True)
BOUNDED = Duration(unlimited=DAY)
"""A duration whose readers need a finite number, so that ``none`` means a day."""

SECTIONS: dict[str, list[JobSetting[Any]]] = {}
"""All settings, by the heading of their table in the manual."""


def _section(heading: str) -> None:
    SECTIONS[heading] = []


def _declare[T](name: str, kind: Text, default: T, text: str, page: str, shown_default: str = "") -> JobSetting[T]:
    setting = JobSetting(name, kind, default, text, page, shown_default)
    [*SECTIONS.values()][-1].append(setting)
    return setting


# fmt: off
_section("Snapshots and checkpoints")
MAX_OVERHEAD: JobSetting[Overhead] = _declare(
    "SEAMARK_MAX_OVERHEAD", Share(), "auto",
    "The fraction of time that `--auto-resume` may spend on snapshots, such as 0.02. `none` takes one in every step.",
    "train/snapshots.md#memory-and-time")
SNAPSHOT_MEGABYTES: JobSetting[int | None] = _declare(
    "SEAMARK_SNAPSHOT_MEGABYTES", Count("megabytes"), None,
    "The memory limit for snapshots on each host.",
    "train/snapshots.md#memory-and-time", "half of the free memory")
KEEP_FROZEN = _declare(
    "SEAMARK_KEEP_FROZEN", Switch(), False,
    "Includes frozen weights in the snapshots of a custom loop.",
    "train/own-loops.md#frozen-weights")
LEAVE_OUT = _declare(
    "SEAMARK_LEAVE_OUT", Text(), "",
    "Variables that are neither saved nor restored, separated by commas.",
    "train/state.md#leave-variables-out")
MIRROR_EVERY: JobSetting[float | None] = _declare(
    "SEAMARK_MIRROR_EVERY", INTERVAL, None,
    "The minimum time between copies of a snapshot to another host.",
    "train/snapshots.md#copies-on-another-host", "automatic")
MIRROR_INTERFACE = _declare(
    "SEAMARK_MIRROR_INTERFACE", Text(), "",
    "The network interface for these copies. It must exist on every host.",
    "train/snapshots.md#copies-on-another-host", "Gloo's interface")
SAVE_EVERY: JobSetting[float | None] = _declare(
    "SEAMARK_SAVE_EVERY", INTERVAL, None,
    "The time from the end of a checkpoint of `track` or `--auto-resume` to the next. The script's `save_every` takes "
    "precedence. SIGTERM and the end of a tracked loop always write a checkpoint.",
    "train/snapshots.md#the-disk", "automatic")
MAX_INTERVAL = _declare(
    "SEAMARK_MAX_INTERVAL", BOUNDED, 1800.0,
    "The limit of the automatic intervals of snapshots and checkpoints, unless these would block training or "
    "load the storage too much. `none` is a day.",
    "train/snapshots.md#snapshot-interval")
CALM_VOTE_EVERY = _declare(
    "SEAMARK_VOTE_EVERY", BOUNDED, 60.0,
    "The longest time between two exchanges of the ranks while nothing happens, in which they also look for NaN. It "
    "counts as at least a second. `none` is a day.",
    "train/snapshots.md#between-snapshots")
PLAIN_CHECKPOINTS: JobSetting[bool | None] = _declare(
    "SEAMARK_PLAIN_CHECKPOINTS", Switch(), None,
    "Has one rank write each model shard of a checkpoint, as a file that `torch.load` reads. If off, all ranks divide "
    "the writing of a large state. In a directory, it also replaces the emergency checkpoint with a plain one.",
    "train/snapshots.md#the-disk", "on for `track` in a directory")
SAVE_TIMEOUT = _declare(
    "SEAMARK_SAVE_TIMEOUT", Duration(unlimited=DAY, longest=DAY), 30.0,
    "The time that a job has to save when it is stopped. `none` is the maximum, a day.",
    "train/preemption.md#the-time-to-save")
BUCKET_TIMEOUT = _declare(
    "SEAMARK_BUCKET_TIMEOUT", Duration(unlimited=DAY, allows_zero=True), 120.0,
    "The time for which a request to an unreachable bucket is retried. `none` is a day.",
    "train/buckets.md#storage-errors")
PROBE_AT_SIGTERM = _declare(
    "SEAMARK_PROBE_AT_SIGTERM", Switch(), True,
    "If off, a rank exits right after its save, without recording the next step. The next resume is then not checked.",
    "train/checks.md#after-sigterm")
MASTER_SIGTERM: JobSetting[str | None] = _declare(
    "SEAMARK_MASTER_SIGTERM", Choice(("leave", "stop")), None,
    "What SIGTERM or a preemption notice to the master's command does after the save. With `leave`, the other hosts "
    "wait for a new master. With `stop`, their commands exit too.",
    "guide/hosts.md#when-the-master-is-replaced", "`leave` in a Kubernetes pod, otherwise `stop`")
KEPT_SAVES = _declare(
    "SEAMARK_KEPT_SAVES", Count("checkpoints", least=1), 3,
    "The number of checkpoints that `track`, `call.live` and `--auto-resume` keep, if the disk has room.",
    "train/snapshots.md#the-disk")
KEEP_HOURS = _declare(
    "SEAMARK_KEEP_HOURS", Duration(unlimited=0.0, unit="h"), 0.0,
    "Keeps one additional checkpoint for each period of this length. A number without a unit is in hours.",
    "guide/changes.md#keep-older-checkpoints", "`none`")
TRAINER_DIR = _declare(
    "SEAMARK_TRAINER_DIR", Location(), "",
    "Where the job's first trainer saves its state.",
    "frameworks.md#preemption", "the trainer's output directory")

_section("Failure detection and recovery")
DEADLOCK_TIMEOUT: JobSetting[float | None] = _declare(
    "SEAMARK_DEADLOCK_TIMEOUT", TIMEOUT, None,
    "The time that all ranks may wait in collectives before the job counts as hung.",
    "guide/failures.md#hangs", "at least 60")
WAIT_TIMEOUT: JobSetting[float | None] = _declare(
    "SEAMARK_WAIT_TIMEOUT", TIMEOUT, None,
    "The time that a rank may wait elsewhere while no rank makes progress.",
    "guide/failures.md#hangs", "at least 600")
STEP_TIMEOUT: JobSetting[float | None] = _declare(
    "SEAMARK_STEP_TIMEOUT", TIMEOUT, None,
    "The time that a rank may compute while no rank makes progress.",
    "guide/failures.md#hangs", "at least 3600")
STOPPED_TIMEOUT: JobSetting[float | None] = _declare(
    "SEAMARK_STOPPED_TIMEOUT", TIMEOUT, None,
    "The time after which a rank that is stopped by a signal is killed, whatever the other ranks do.",
    "train/in-process.md#hangs", "`none`; 0.5 in wrapped functions")
OUTAGE_TIMEOUT = _declare(
    "SEAMARK_OUTAGE_TIMEOUT", Duration(allows_zero=True, longest=1e9 - 1), 900.0,
    "The time for which a run that has trained retries errors of the network or of storage. With 0, they count like "
    "any other error.",
    "train/restarts.md#outages-of-the-network-or-of-storage")
HOST_TIMEOUT: JobSetting[float | None] = _declare(
    "SEAMARK_HOST_TIMEOUT", Duration(longest=1e9 - 1), None,
    "The time that a job outside the wrapper waits for a silent host before it restarts.",
    "operate/hosts.md#when-a-node-is-lost", "30; 600 without snapshots")
# The default is shorter than the time that the other ranks wait for a replacement.
EXIT_TIMEOUT = _declare(
    "SEAMARK_EXIT_TIMEOUT", BOUNDED, 20.0,
    "The time that an exiting worker may stall in destructors. `none` is a day.",
    "reference/workers.md#the-end-of-a-worker")
LOGGER_TIMEOUT = _declare(
    "SEAMARK_LOGGER_TIMEOUT", Duration(unlimited=DAY, allows_zero=True), 5.0,
    "The time that a snapshot waits for loggers to flush. A restart waits as long for their processes to finish, but "
    "at most 8 s. `none` is a day. With 0, loggers are not flushed, and their processes end like any other.",
    "frameworks.md#loggers")
ACCEPT_DIFFERENCE = _declare(
    "SEAMARK_ACCEPT_DIFFERENCE", Switch(), False,
    "As `--accept-difference`.",
    "guide/failures.md#when-the-job-stops")
BAD_STEPS = _declare(
    "SEAMARK_BAD_STEPS", Choice(("stop", "skip", "off")), "stop",
    "How to handle a bad step: `stop`, `skip` or `off`.",
    "train/restarts.md#bad-steps")
TIME_STEPS = _declare(
    "SEAMARK_TIME_STEPS", Switch(), True,
    "Whether the ranks time their steps.",
    "operate/monitoring.md#slow-jobs")
WARM_NODES = _declare(
    "SEAMARK_WARM_NODES", Count("nodes", turns_off=True), 1,
    "The number of warm spares. More than 8 count as 8.",
    "train/preemption.md#warm-spares")
SPARE_MEGABYTES = _declare(
    "SEAMARK_SPARE_MEGABYTES", Count("megabytes", turns_off=True), 1024,
    "The memory limit for each spare process's imports. 0 turns these imports off.",
    "reference/workers.md#slow-replacements")
EXIT_CODE_DIR = _declare(
    "SEAMARK_EXIT_CODE_DIR", Location(), "",
    "A directory in which each `seamark` command or monitor leaves a file with its exit code.",
    "operate/slurm.md#a-kill-for-memory")

_section("Loops and files")
OWN_PACKAGES: JobSetting[list[str]] = _declare(
    "SEAMARK_OWN_PACKAGES", Several(","), [],
    "Installed packages to treat as your own code when looking for the training loop, separated by commas.",
    "train/packages.md#how-the-loop-is-found")
IGNORED_FILES: JobSetting[list[str]] = _declare(
    "SEAMARK_IGNORED_FILES", Several(","), [],
    "Files to exclude from your own code, separated by commas.",
    "train/packages.md#how-the-loop-is-found")
COPY_OUTPUTS: JobSetting[bool | None] = _declare(
    "SEAMARK_COPY_OUTPUTS", Switch(), None,
    "As `--copy-outputs`.",
    "train/outputs.md", "automatic")
KEEP_COMPILE_CACHE: JobSetting[bool | None] = _declare(
    "SEAMARK_KEEP_COMPILE_CACHE", Switch(), None,
    "As `--keep-compile-cache`.",
    "train/outputs.md", "off")
KEEP_FINISHED: JobSetting[bool | None] = _declare(
    "SEAMARK_KEEP_FINISHED", Switch(), None,
    "As `--keep-finished`.",
    "train/outputs.md#finished-runs", "on with `--checkpoint-dir`")
INCLUDE_OUTPUTS: JobSetting[list[str]] = _declare(
    "SEAMARK_INCLUDE_OUTPUTS", Several(":"), [],
    "The values of `--include-output`, separated by colons.",
    "guide/files.md#on-a-new-machine")
EXCLUDE_OUTPUTS: JobSetting[list[str]] = _declare(
    "SEAMARK_EXCLUDE_OUTPUTS", Several(":"), [],
    "The values of `--exclude-output`, separated by colons.",
    "guide/files.md#on-a-new-machine")

_section("Networking and authentication")
SECRET = _declare(
    "SEAMARK_SECRET", Text(), "",
    "The secret with which the `seamark run` commands on several hosts authenticate each other.",
    "guide/hosts.md#several-hosts")
SECRET_FILE = _declare(
    "SEAMARK_SECRET_FILE", Location(), "",
    "A file that has this secret. Replica groups without keys use it too.",
    "reference/rendezvous.md", "`~/.config/seamark/secret`")
INSECURE = _declare(
    "SEAMARK_INSECURE", Switch(), False,
    "Connects these commands without a secret. Use it only on a network that you trust.",
    "reference/rendezvous.md")
PORT: JobSetting[int | None] = _declare(
    "SEAMARK_PORT", Port(), None,
    "The first of the three ports on which the master's command listens.",
    "reference/rendezvous.md", "automatic")
JOB_SECRET = _declare(
    "SEAMARK_JOB_SECRET", Text(), "",
    "The secret with which ranks authenticate each other. If it is empty, they accept any peer.",
    "operate/security.md#state-transfers-between-ranks", "random")
REFUSE_RELAYS = _declare(
    "SEAMARK_REFUSE_RELAYS", Switch(), False,
    "Gives an error instead of a warning when NAT, a proxy or an unknown party sits between two ranks.",
    "operate/security.md#state-transfers-between-ranks")
# fmt: on

SETTINGS = {setting.name: setting for section in SECTIONS.values() for setting in section}


def check_settings(environ: Mapping[str, str]) -> None:
    """Raises a ValueError if a setting is invalid."""
    for setting in SETTINGS.values():
        setting.read(environ)
