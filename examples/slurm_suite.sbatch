#!/usr/bin/env bash
# Trains under Slurm with Seamark's daemons: an agent on each node of the allocation, lighthouse and coordinator on the
# first. For new jobs, schedulers/srun.sbatch is shorter. Here the daemons' files are in TMPDIR and are
# deleted with the job, so write logs and checkpoints elsewhere.
#
#   sbatch --nodes 4 slurm_suite.sbatch --nproc-per-node 8 --log-dir logs train.py --steps 1000
#
# Its arguments are those of `seamark run`. It ends with that command's exit code. If the ranks were asked to save (143),
# or the bucket can't be reached (2), the job is queued again.
#SBATCH --job-name=seamark
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --time=24:00:00
#SBATCH --signal=B:TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --no-kill
set -uo pipefail

# In the last task of an array, SLURM_JOB_ID stands for the whole array.
job=$SLURM_JOB_ID
[[ -z ${SLURM_ARRAY_JOB_ID:-} ]] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID

head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
# Other jobs may run on the first node, so each has its own ports.
port=${SEAMARK_PORT:-$((20000 + 8 * (31 * SLURM_JOB_ID % 1500)))}
export SEAMARK_LIGHTHOUSE_ADDRESS=tcp://$head:$port SEAMARK_LIGHTHOUSE_EVENTS=tcp://$head:$((port + 1))
export SEAMARK_COORDINATOR_ADDRESS=tcp://$head:$((port + 2))
# The job has its own keys. Without them, everyone who reaches these ports could run programs as you.
keys=$(mktemp -d "${TMPDIR:-/tmp}/seamark-keys.XXXXXX") || exit
trap 'rm -rf "$keys"' EXIT
export SEAMARK_SECURITY_KEYS=$keys
SEAMARK_AGENT_NODE=$head seamark keys init >/dev/null || exit
scontrol show hostnames "$SLURM_JOB_NODELIST" | xargs seamark keys add >/dev/null || exit

# Runs on each node: reads the keys, starts the daemons, prints the exit code of the start, and keeps the daemons until
# standard input ends.
on_node() {
    place=$(mktemp -d "${TMPDIR:-/tmp}/seamark.XXXXXX") || { echo 1; exit 1; }
    mkdir -m 0700 "$place/run" "$place/keys"
    export place XDG_RUNTIME_DIR=$place/run XDG_STATE_HOME=$place/state SEAMARK_SECURITY_KEYS=$place/keys
    export SEAMARK_AGENT_NODE=$SLURMD_NODENAME SEAMARK_AGENT_HOST=$SLURMD_NODENAME
    killed_at=$((1 << 62))
    trap told_to_end TERM
    trap "" USR1 USR2
    # This process is outside the step's process tree, like the daemons, so it stops them even if this shell is killed.
    exec {life}> >(exec setsid --fork bash -c "$(declare -f take_down); take_down")
    roles=agent
    ((SLURM_PROCID)) || roles=lighthouse,coordinator,agent
    read -r archive && base64 --decode <<<"$archive" | tar -xzC "$place/keys" && seamark up --roles "$roles" {life}>&- >&2
    code=$?
    echo "$code"
    # These signals are for the ranks, and `seamark run` forwards them.
    ((SLURM_PROCID)) || for signal in USR1 USR2; do
        trap "scancel --batch --signal=$signal $job" "$signal"
    done
    ((code)) || read -r
    leave
}
take_down() {
    trap "" TERM
    # After the end of the step nothing reads the output.
    exec >/dev/null 2>&1
    cat
    # If the coordinator can't end its jobs, stop only the daemons: the ranks end with their agent.
    seamark down || seamark down --keep-jobs
    rm -rf "$place"
}
leave() {
    exec {life}>&-
    while [[ -e $place ]]; do
        sleep 0.1
        ((SECONDS < killed_at)) || rm -rf "$place"
    done
    exit "$code"
}
told_to_end() {
    # The batch script tells the ranks to save. If it can't be reached, Slurm ends the job, and kills it after KillWait.
    scancel --batch --signal=TERM "$job" 2>/dev/null && return
    killed_at=$((SECONDS + $(scontrol show config | awk '$1 == "KillWait" { print $3 }') - 2))
    sleep 1
    leave
}
export job
# With OOMKillStep, a cluster kills the whole step when the kernel kills one process for memory.
oom_option=$(srun --help | grep -o -m 1 -e --oom-kill-step)
coproc daemons {
    exec srun --ntasks="$SLURM_JOB_NUM_NODES" --ntasks-per-node=1 --overlap --no-kill --kill-on-bad-exit=0 --wait=0 \
        ${oom_option:+"$oom_option=0"} bash -c "$(declare -f on_node take_down leave told_to_end); on_node"
}
step=$daemons_PID
exec {life}>&"${daemons[1]}" {said}<&"${daemons[0]}" {daemons[1]}>&- {daemons[0]}<&-
# srun passes its standard input to all nodes, so they need no shared directory.
(tar -czC "$keys" . | base64 --wrap=0 && echo) >&"$life"

# If a trapped signal interrupts `wait` just when the process ends, bash loses the exit code. So wait only once it has
# ended. At the time limit, Slurm's SIGTERM may come even later: it must not end squeue or scontrol.
wait_for() {
    while kill -0 "$1" 2>/dev/null; do sleep 0.2; done
    trap '' TERM USR1 USR2
    wait "$1"
}

run=
asked=
trap 'asked=1; [[ -z $run ]] || kill -TERM "$run"' TERM
trap '[[ -z $run ]] || kill -USR1 "$run"' USR1
trap '[[ -z $run ]] || kill -USR2 "$run"' USR2
code=0
for ((node = 0; node < SLURM_JOB_NUM_NODES && code == 0; node++)); do
    read -r -t 300 -u "$said" code || code=1
done
if ((code == 0)) && [[ -z $asked ]]; then
    seamark run --nnodes "$SLURM_JOB_NUM_NODES" "$@" {life}>&- {said}<&- &
    run=$!
    wait_for "$run"
    code=$?
elif ((code == 0)); then
    code=143
fi
exec {life}>&-
wait_for "$step"
# Don't queue a cancelled job again. 2 means that a daemon or the bucket can't be reached. The limit ends a job whose
# address is wrong.
if ((code == 143 || (code == 2 && ${SLURM_RESTART_COUNT:-0} < 20))) &&
    [[ $(squeue --noheader --jobs="$job" --format="%T %r") =~ ^RUNNING|TimeLimit$ ]]; then
    scontrol requeue "$job"
fi
exit "$code"
