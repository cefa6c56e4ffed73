#!/usr/bin/env bash
# Shows in a minute what Seamark does. It starts the daemons with two agents and trains a small GPT twice, sharded
# among four ranks by FSDP2, from a script that knows nothing of Seamark.
# During the second run it kills a rank and the coordinator with kill -9. Both runs end with the same parameters.
#
# Afterwards only the virtual environment .venv is left, even if the script is interrupted.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/install.sh
began=$SECONDS
PATH=$PWD/.venv/bin:$PATH
steps=40
kill_at=20
place=$(mktemp -d "${TMPDIR:-/tmp}/seamark-quickstart.XXXXXX")
mkdir -m 0700 "$place/run"
export XDG_RUNTIME_DIR=$place/run XDG_STATE_HOME=$place/state
# Its own addresses, so that a suite which already runs is not disturbed.
export SEAMARK_LIGHTHOUSE_ADDRESS=ipc://$place/run/l SEAMARK_LIGHTHOUSE_EVENTS=ipc://$place/run/e
export SEAMARK_COORDINATOR_ADDRESS=ipc://$place/run/c SEAMARK_AGENT_SLOTS=2 SEAMARK_AGENT_NODE=node
run_pid=

clean_up() {
    trap - EXIT INT TERM
    if [[ -n $run_pid ]] && kill -TERM "$run_pid" 2>/dev/null; then
        wait "$run_pid" || true
    fi
    seamark down >/dev/null 2>&1 || true
    rm -rf "$place"
}
trap clean_up EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

say() { printf '\n== %s\n' "$*"; }

# start NAME: starts the example as job NAME in the background.
start() {
    seamark run --name "$1" --nnodes 2 --nproc-per-node 2 --checkpoint-dir "$place/$1" --log-dir "$place/logs-$1" \
        --auto-resume --quiet examples/train_fsdp.py --cpu --steps "$steps" >"$place/$1.out" 2>&1 &
    run_pid=$!
}

# finish NAME: waits for the job and prints its output; exits with 1 if the job failed.
finish() {
    local code=0
    wait "$run_pid" || code=$?
    run_pid=
    cat "$place/$1.out"
    if ((code != 0)); then
        echo "quickstart: job $1 ended with exit code $code" >&2
        exit 1
    fi
}

# Rank 0 has a new log after a restart.
digest() { sed -n 's/^final parameters sha256 //p' "$place/logs-$1"/rank_0*.log | tail -n 1; }

say "0. start the daemons: seamark up --agents 2"
seamark up --agents 2

say "1. train without failures: four ranks on the CPU, FSDP2 over Gloo, $steps steps"
start undisturbed
finish undisturbed

say "2. train again, and kill the coordinator and rank 2 with kill -9 after step $kill_at"
start killed
until grep -qs "^step $kill_at " "$place/logs-killed/rank_0.log"; do
    if ! kill -0 "$run_pid" 2>/dev/null; then
        finish killed
        echo "quickstart: the job ended before step $kill_at" >&2
        exit 1
    fi
    sleep 0.05
done
read -r coordinator victim < <(seamark status --json | python -c '
import json, sys
coordinator = json.load(sys.stdin)["coordinator"]
print(coordinator["pid"], *(job["pids"]["killed/2"] for job in coordinator["jobs"] if job["job"] == "killed"))')
echo "kill -9 $coordinator   (coordinator)"
kill -9 "$coordinator"
echo "kill -9 $victim   (rank 2)"
kill -9 "$victim"
finish killed
grep -ho "step [0-9]*: restored from the snapshot.*" "$place"/logs-killed/rank_0*.log

say "3. what failed, and how long the restart took: seamark why killed"
seamark why killed

say "4. the final parameters of both runs, SHA-256"
echo "undisturbed  $(digest undisturbed)"
echo "killed       $(digest killed)"
if [[ -z $(digest killed) || $(digest undisturbed) != "$(digest killed)" ]]; then
    echo "quickstart: the parameters differ" >&2
    exit 1
fi
echo "equal: the kills have not changed the result (all of this took $((SECONDS - began)) s)"
