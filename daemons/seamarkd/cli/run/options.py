"""The options of ``seamark run``. ``torchrun_options`` adds the ones that exist for compatibility with torchrun."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import get_args

import click

from seamark._protocol.messages import HIGHEST_PRIORITY, CpuBinding, GpuBinding, Policy
from seamarkd.agent.keeper.imports.preload import PRELOAD
from seamarkd.cli.options import LocalPath, PathOrBucket, UserPath
from seamarkd.cli.run.torchrun_options import (
    pet,
)
from seamarkd.cli.run.workers import WorkerCount


class NodeRange(click.ParamType[tuple[int, int]]):
    """The click type of ``--nnodes``: ``MIN:MAX`` or a single number, as in torchrun."""

    name = "MIN:MAX"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> tuple[int, int]:
        """Parses the value into (min, max) nodes. Raises click.BadParameter for an invalid value."""
        if isinstance(value, tuple):
            return value
        low, _, high = str(value).partition(":")
        try:
            pair = int(low), int(high or low)
        except ValueError:
            self.fail(f"{value!r} is not a number of nodes: write 2, or 2:4 for two to four", param, ctx)
        if not 1 <= pair[0] <= pair[1]:
            self.fail(f"{value!r}: write MIN:MAX with 1 <= MIN <= MAX", param, ctx)
        return pair


_OPTIONS = (
    click.option(
        "--standalone",
        is_flag=True,
        envvar=pet("--standalone"),
        help="Run one job on this host, with the daemons inside this command (no seamark up).",
    ),
    click.option(
        "--nnodes",
        type=NodeRange(),
        default="1",
        show_default=True,
        envvar=pet("--nnodes"),
        help="Number of nodes, or MIN:MAX.",
    ),
    click.option(
        "--nproc-per-node",
        type=WorkerCount(),
        metavar="N|gpu|cpu|auto|xpu",
        default=1,
        show_default=True,
        envvar=pet("--nproc-per-node"),
        help="Workers per node. gpu, cpu, auto: one for each GPU or CPU that the nodes have (docs/start/porting.md).",
    ),
    click.option(
        "--restart-policy",
        "policy",
        type=click.Choice(get_args(Policy)),
        default="replace",
        show_default=True,
        help="replace: a new process replaces the failed worker; the others restart their function in process (needs "
        "seamark.Wrapper). any-failed: every failure restarts all workers, as in torchrun; so does a new node "
        "if the job has fewer than MAX. min-healthy: the job continues without the failed workers; all workers "
        "are restarted only if fewer than MIN worker groups are healthy.",
    ),
    click.option(
        "--worker-group",
        type=click.Choice(["node", "rank"]),
        default="node",
        show_default=True,
        help="What min-healthy counts: nodes on which all workers are healthy, or single ranks (at least MIN times "
        "--nproc-per-node).",
    ),
    click.option(
        "--max-restarts",
        type=click.IntRange(0, 1_000_000),
        default=10,
        show_default=True,
        envvar=pet("--max-restarts"),
        help="The job fails if it needs more restarts of processes without making progress.",
    ),
    click.option(
        "--auto-resume",
        is_flag=True,
        help="Resume an unchanged script from a snapshot after a failure, and save its state at SIGTERM. Works "
        "with custom loops, installed packages, and the trainers of transformers, TRL, Lightning or torchtitan "
        "(docs/guide/start.md).",
    ),
    click.option(
        "--require-resume",
        is_flag=True,
        help="Like --auto-resume, but a run that can't be protected ends the job with exit code 3, instead of "
        "continuing after a warning.",
    ),
    click.option(
        "--drill",
        is_flag=True,
        help="With --auto-resume or seamark.track: kill one rank after about a dozen steps, print the pause and "
        "whether the resumed run is the same, and train on. That happens once for a run, and counts as no "
        "failure (docs/guide/start.md).",
    ),
    click.option(
        "--accept-difference",
        is_flag=True,
        help="With --auto-resume or seamark.track: continue from the newest state, even if the result then differs "
        "from that of an undisturbed run. Default: fall back to a way that is exact, or exit with code 3 and keep "
        "the state (docs/guide/failures.md).",
    ),
    click.option(
        "--from-scratch",
        is_flag=True,
        help="With --auto-resume: delete the state that an earlier job of this command has left, and start from step "
        "0. The script's own files stay. A job that a scheduler repeats resumes nevertheless.",
    ),
    click.option(
        "--leave-slow-hosts",
        type=click.FloatRange(min=1, max=1e9),
        metavar="SECONDS",
        help="Move the job off a host, and put that in quarantine, if a rank there has become much slower than the "
        "others and stays so for this time, for example 300. Default: seamark status only names the rank.",
    ),
    click.option("--name", help="The job's name. Default: the script's name and four random characters."),
    click.option(
        "--resume/--no-resume",
        default=None,
        help="Continue with the shards that the last run of this name left, or begin again with all shards. Default: "
        "continue if --independent is given and the last run did not succeed (docs/data/shards.md).",
    ),
    click.option(
        "--books",
        "copies",
        type=LocalPath(path_type=Path),
        metavar="DIR",
        help="Copy the records of the job's shards to DIR. On shared storage, the next run of this name can then "
        "continue on any host. Without --name, the job has the script's name.",
    ),
    click.option(
        "--checkpoint-dir",
        type=PathOrBucket(),
        help="Where --auto-resume saves: a directory, or s3://, gs:// or az:// with a bucket and a folder "
        "(docs/train/buckets.md). The script gets it as SEAMARK_CHECKPOINT_DIR.",
    ),
    click.option(
        "--copy-outputs/--no-copy-outputs",
        default=None,
        help="With --auto-resume and --checkpoint-dir: store the files that the run writes with each checkpoint, and "
        "restore them on a new machine (docs/train/outputs.md). Default: with a bucket, and for files on a local disk "
        "other than that of the checkpoints.",
    ),
    click.option(
        "--include-output",
        "included_outputs",
        multiple=True,
        metavar="PATH",
        help="Copy this file too, or all that is in this directory, whoever has written it. A name may be a "
        "pattern, such as 'plot-*.png'. Can be repeated.",
    ),
    click.option(
        "--exclude-output",
        "excluded_outputs",
        multiple=True,
        metavar="PATTERN",
        help="Don't copy the files and directories whose name or path matches, such as '*.mp4' or out/cache. Can be "
        "repeated.",
    ),
    click.option(
        "--keep-compile-cache/--no-keep-compile-cache",
        default=None,
        help="With --auto-resume and --checkpoint-dir: store what torch.compile and Triton have compiled with the "
        "checkpoints, so that a new machine need not compile it again. That machine runs the stored code, so you must "
        "trust all who can write there (docs/train/outputs.md). Default: off.",
    ),
    click.option(
        "--keep-finished/--no-keep-finished",
        default=None,
        help="With --auto-resume: keep the final checkpoint and the copied outputs when the script has finished. The "
        "same command then begins a new run beside it. Default: only with --checkpoint-dir.",
    ),
    click.option(
        "--skip-if-finished",
        is_flag=True,
        help="Exit with 0 at once if the last run of this command has finished and was kept. Use it where a scheduler "
        "may start the command again.",
    ),
    click.option(
        "--resume-from",
        type=PathOrBucket(),
        help="With --auto-resume: start a new run from the latest checkpoint of the stopped or finished run in this "
        "place. What you have changed applies, such as the number of epochs or the learning rate "
        "(docs/guide/changes.md). The same command again continues the new run.",
    ),
    click.option(
        "--resume-step",
        type=click.IntRange(min=1),
        metavar="N",
        help="Go back to the checkpoint of this step, as after a loss spike, and move the later ones to a subfolder. "
        "That happens once, also if the command runs again. With --resume-from, it chooses that run's checkpoint, and "
        "moves nothing. seamark checkpoints list shows the steps.",
    ),
    click.option(
        "--skip-steps",
        multiple=True,
        metavar="A:B",
        help="With --auto-resume: leave out the updates of the steps from A to before B. Steps count from 0, so step "
        "A is the first after the checkpoint of step A. Can be repeated.",
    ),
    click.option(
        "--log-dir",
        type=LocalPath(path_type=Path),
        envvar=pet("--log-dir"),
        help="The directory for the log files of the ranks.",
    ),
    click.option(
        "--env",
        multiple=True,
        metavar="NAME=VALUE",
        help="An environment variable for the workers; can be repeated. For a secret use export: other users can "
        "read the command line.",
    ),
    click.option(
        "--master-port",
        type=click.IntRange(0, 65_535),
        envvar=pet("--master-port"),
        help="MASTER_PORT; 0: a free one. The job's TCPStore uses this port + 2.",
    ),
    click.option(
        "--join-timeout",
        type=click.FloatRange(min=0.1),
        default=30.0,
        show_default=True,
        help="Seconds that the other ranks wait for a replacement.",
    ),
    click.option(
        "--preload",
        default=",".join(PRELOAD),
        metavar="MODULE,...",
        show_default=True,
        help="Modules that each node imports once, before it forks the workers, so that they start in milliseconds. "
        "A spare process of each rank imports the script's other packages in advance. none: neither of the two.",
    ),
    click.option(
        "--cpu-binding",
        "--numa-binding",
        "cpu_binding",
        type=click.Choice(get_args(CpuBinding)),
        default="none",
        show_default=True,
        help="The CPUs for each rank, as in torchrun --numa-binding. node: all of its GPU's NUMA node. socket: all "
        "of that node's socket. exclusive: its own share of the node's cores. core-complex: the cores of one "
        "last-level cache. Ranks without a GPU are distributed over the NUMA nodes.",
    ),
    click.option(
        "--gpu-binding",
        type=click.Choice(get_args(GpuBinding)),
        default="none",
        show_default=True,
        help="single: each rank sees only its own GPU, as cuda:0 (CUDA_VISIBLE_DEVICES). none: each rank sees all "
        "GPUs of its node, those of its job first, and chooses one by LOCAL_RANK.",
    ),
    click.option(
        "--independent",
        is_flag=True,
        help="For ranks that don't communicate but share shards of data (docs/data/shards.md): only the failed rank "
        "is restarted.",
    ),
    click.option(
        "--runtime-config",
        type=UserPath(path_type=Path, dir_okay=False),
        help="A TOML or JSON file with fields of seamark.RuntimeConfig, for instance how often shards are retried.",
    ),
    click.option(
        "--python",
        default=sys.executable,
        envvar="PYTHON_EXEC",
        callback=lambda _, __, name: os.path.abspath(found) if (found := shutil.which(name)) else name,
        help="The workers' Python. Default: PYTHON_EXEC, or the one that runs seamark.",
    ),
    click.option("-m", "--module", is_flag=True, envvar=pet("--module"), help="SCRIPT is a module, as in python -m."),
    click.option("--detach", is_flag=True, help="Submit the job to the cluster, and return at once."),
    click.option(
        "--priority",
        type=click.IntRange(-HIGHEST_PRIORITY, HIGHEST_PRIORITY),
        default=0,
        show_default=True,
        metavar="N",
        help="On a standing cluster, start before the jobs with a lower priority. If there is no room, pause the "
        "fewest of those that lose no step by it. They resume later (docs/operate/hosts.md).",
    ),
    click.option("--attach", metavar="JOB", help="Watch this job of the cluster. Ctrl-C leaves it running."),
    click.option("-q", "--quiet", is_flag=True, help="Print only Seamark's own lines, not what the ranks write."),
    click.option(
        "--verbose",
        is_flag=True,
        help="Also print each phase of the start and the end, the ranks' pids, and the job's progress every 10 s.",
    ),
)


def run_options[F: Callable[..., object]](command: F) -> F:
    """Adds the options to a click command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command
