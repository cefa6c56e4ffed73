"""The texts of ``seamark run --help`` and ``--help-all``. Each option has its own text where it is declared."""

SUMMARY = """
  With --auto-resume, runs an unchanged training script and resumes it after
  each failure. It takes the place of torchrun, and all of its options.

  On this host:
    seamark run --standalone --nproc-per-node 4 --auto-resume train.py --lr 0.1

  In front of a command that starts its own ranks:
    seamark run --standalone --auto-resume -- accelerate launch train.py

  On a spot machine:
    seamark run --standalone --auto-resume --skip-if-finished \\
        --checkpoint-dir s3://bucket/run train.py

  On several hosts, with the same command on each:
    seamark run --nnodes 2 --node-rank $N --master-addr gpu-01 \\
        --nproc-per-node 8 --auto-resume train.py

  Ctrl-C or SIGTERM saves the run and stops it. The same command resumes it.

Options, which come before SCRIPT:
  --auto-resume              Resume the script from a snapshot after a failure.
  --standalone               Run on this host alone, without any setup.
  --nproc-per-node N|gpu     The number of ranks on each host.  [default: 1]
  --checkpoint-dir PATH|URL  Save to this directory or bucket.
  --from-scratch             Delete this command's saved state, and start anew.
  --resume-from PATH|URL     Continue a stopped or finished run with changes,
                             such as more epochs or a lower learning rate.
  --skip-if-finished         Exit with 0 at once if the run has finished, for
                             a scheduler that may start the command again.
  --drill                    Kill one rank early, to see that the run resumes.
  --help-all                 Show all options, in groups, and more examples.

Environment variables:
  SEAMARK_SECRET             The secret that the hosts of a job share.
  SEAMARK_SAVE_TIMEOUT       The time to save after SIGTERM.  [default: 30 s]

The guide begins at docs/guide/start.md.
"""

DESCRIPTION = """Runs SCRIPT on several ranks, and resumes it after a failure.

\b
On this host alone, without seamark up:
  seamark run --standalone --nproc-per-node 4 --auto-resume train.py --steps 1000
  seamark run --standalone --auto-resume --checkpoint-dir s3://bucket/run train.py      on a spot machine
  seamark run --standalone --nproc-per-node 4 --auto-resume --drill train.py      see at once that it resumes

\b
To change a run and continue it (docs/guide/changes.md):
  seamark run --standalone --auto-resume --resume-from runs/a train.py --epochs 6
  seamark run --standalone --auto-resume --resume-from runs/a --resume-step 1200 --skip-steps 1250:1260 train.py

\b
In front of a command that starts its own ranks (docs/start/launchers.md):
  seamark run --standalone --auto-resume -- accelerate launch --config_file fsdp.yaml train.py
  seamark run --standalone --auto-resume -- bash run.sh
  seamark run --standalone --auto-resume -- yolo train model=yolo11n.pt data=coco.yaml

\b
On several hosts, with the same command and SEAMARK_SECRET on each (docs/guide/hosts.md):
  seamark run --nnodes 2 --node-rank $N --master-addr gpu-01 --nproc-per-node 8 --auto-resume train.py
  srun seamark run --nproc-per-node 8 --auto-resume train.py

\b
On the cluster that seamark up started:
  seamark run --nnodes 2 --nproc-per-node 8 train.py
  seamark run --checkpoint-dir /data/run7 -m mypackage.train
  seamark run --detach --auto-resume train.py      submit it, and return
  seamark run --attach train-3f2a                  watch it

\b
With other restart policies:
  seamark run --restart-policy any-failed --nproc-per-node 4 plain_ddp.py
  seamark run --restart-policy min-healthy --nnodes 7:8 --nproc-per-node 8 train.py
  seamark run --independent --nnodes 2 --nproc-per-node 4 infer_shards.py --out /data/out

A command line of torchrun works as it is, with "seamark run" in the place of "torchrun" (docs/start/porting.md).

Write the options of seamark run before SCRIPT, and the options of the script after it. The command shows what the
ranks print and the job's progress, and exits with its result (seamark --help-all lists the exit codes). With
--standalone, rank 0 has the command's input. A job of the cluster outlives this command, a logout and a reboot.

\b
Signals to this command:
  SIGTERM           stops the job: each rank gets SIGTERM and 30 s to save (SEAMARK_SAVE_TIMEOUT)
                    A job of the cluster goes on, unless a scheduler such as Slurm runs this command
  Ctrl-C            stops the job and saves its newest snapshot: each rank gets KeyboardInterrupt and 30 s
                    Another one kills the ranks. For a job of the cluster, press it twice within 5 s
  SIGUSR1, SIGUSR2  go to each rank whose script has a handler for them, as in srun
"""

GROUPS = {
    "Resuming": (
        "--auto-resume",
        "--checkpoint-dir",
        "--from-scratch",
        "--skip-if-finished",
        "--keep-finished",
        "--require-resume",
        "--drill",
        "--accept-difference",
    ),
    "Changing a run": ("--resume-from", "--resume-step", "--skip-steps"),
    "The run's files": ("--copy-outputs", "--include-output", "--exclude-output", "--keep-compile-cache"),
    "Ranks": (
        "--standalone",
        "--nproc-per-node",
        "--module",
        "--no-python",
        "--python",
        "--env",
        "--role",
        "--numa-binding",
        "--gpu-binding",
        "--virtual-local-rank",
        "--preload",
    ),
    "Several hosts": (
        "--nnodes",
        "--node-rank",
        "--master-addr",
        "--master-port",
        "--rdzv-id",
        "--rdzv-endpoint",
        "--rdzv-conf",
        "--local-addr",
    ),
    "Restarts and stops": (
        "--max-restarts",
        "--restart-policy",
        "--worker-group",
        "--join-timeout",
        "--leave-slow-hosts",
        "--shutdown-timeout",
    ),
    "Shards": ("--independent", "--resume", "--books", "--runtime-config"),
    "Output": (
        "--quiet",
        "--verbose",
        "--log-dir",
        "--redirects",
        "--tee",
        "--local-ranks-filter",
        "--log-line-prefix-template",
    ),
    "A standing cluster": ("--name", "--detach", "--priority", "--attach", "--config"),
}
