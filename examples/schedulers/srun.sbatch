#!/usr/bin/env bash
# Trains on all nodes of an allocation, saves before the time limit, and resumes in the next allocation.
#
#   sbatch --nodes 4 --gpus-per-node 8 srun.sbatch --nproc-per-node 8 train.py
#SBATCH --ntasks-per-node=1
#SBATCH --time=24:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append

# srun would report a missing command with exit code 2.
command -v seamark >/dev/null || { echo "seamark is not on the PATH" >&2 && exit 127; }

# With OOMKillStep, a cluster kills the whole step when the kernel kills one process for memory.
oom_option=$(srun --help | grep -o -m 1 -e --oom-kill-step)
# After such a kill srun exits with 1, even if the job has recovered. So the tasks leave their own exit codes in files.
codes=$(mktemp -d "$HOME/.seamark-exit-codes.XXXXXX")

# The first two options keep srun from killing the hosts that are still saving when the first one exits.
SEAMARK_EXIT_CODE_DIR=$codes srun --kill-on-bad-exit=0 --wait=0 ${oom_option:+"$oom_option=0"} seamark run --auto-resume "$@"
code=$?
if ((code == 1)) && [[ $codes ]]; then
    highest=$(cat "$codes"/* 2>/dev/null | sort -n | tail -n 1)
    code=${highest:-1}
fi
rm -rf "$codes"

# In the last task of an array, SLURM_JOB_ID stands for the whole array.
job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
# 2 means that a host or the bucket can't be reached. The limit ends a job whose address is wrong.
if ((code == 143 || (code == 2 && ${SLURM_RESTART_COUNT:-0} < 20))) &&
    [[ $(squeue --noheader --jobs="$job" --format=%T) == RUNNING ]]; then
    scontrol requeue "$job"
fi
exit "$code"
