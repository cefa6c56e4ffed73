#!/usr/bin/env bash
# Trains under Slurm without Seamark's daemons. srun starts the ranks, and each is its own monitor, because the script
# begins with fork_and_monitor(). docs/operate/slurm.md explains the details.
#
#   sbatch --nodes 4 --ntasks-per-node 8 slurm.sbatch train.py --steps 1000
#
# It ends with the highest exit code of the ranks. If they were asked to save (143), the job is queued again.
#SBATCH --job-name=seamark
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --time=24:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill
set -uo pipefail

python=${PYTHON:-python}

# The ranks authenticate each other with a key. Unless you name one, the job gets its own, in the shared home directory.
if [[ -z ${SEAMARK_SECURITY_KEYS:-} ]]; then
    keys=$(mktemp -d "$HOME/.seamark-keys.XXXXXX") || exit
    trap 'rm -rf "$keys"' EXIT
    export SEAMARK_SECURITY_KEYS=$keys
    PATH=$(dirname "$(command -v "$python")"):$PATH seamark keys init >/dev/null || exit
fi

# In the last task of an array, SLURM_JOB_ID stands for the whole array.
job=$SLURM_JOB_ID
[[ -z ${SLURM_ARRAY_JOB_ID:-} ]] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID

# With OOMKillStep, a cluster kills the whole step when the kernel kills one process for memory.
oom_option=$(srun --help | grep -o -m 1 -e --oom-kill-step)
# After such a kill srun exits with 1, even if the job has recovered. So the tasks leave their own exit codes in files.
codes=$(mktemp -d "$HOME/.seamark-exit-codes.XXXXXX")

# Forward signals to the ranks that only the batch script gets (scancel --batch, --signal=B:...).
for signal in TERM USR1 USR2; do
    trap "scancel --signal=$signal $job" "$signal"
done
SEAMARK_EXIT_CODE_DIR=$codes srun --no-kill --kill-on-bad-exit=0 --wait=0 ${oom_option:+"$oom_option=0"} \
    "$python" "$@" &
ranks=$!
while kill -0 "$ranks" 2>/dev/null; do sleep 0.2; done
# If a trapped signal interrupts `wait` just when the process ends, bash loses the exit code. So wait only once it has
# ended. At the time limit, Slurm's SIGTERM may come even later: it must not end squeue or scontrol.
trap '' TERM USR1 USR2
wait "$ranks"
code=$?
if ((code == 1)) && [[ $codes ]]; then
    highest=$(cat "$codes"/* 2>/dev/null | sort -n | tail -n 1)
    code=${highest:-1}
fi
rm -rf "$codes"
# Don't queue a cancelled job again.
if ((code == 143)) && [[ $(squeue --noheader --jobs="$job" --format="%T %r") =~ ^RUNNING|TimeLimit$ ]]; then
    scontrol requeue "$job"
fi
exit "$code"
