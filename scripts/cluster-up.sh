#!/usr/bin/env bash
# Starts the Seamark daemons on several hosts over ssh. The first host in HOSTFILE is the head.
#
#   scripts/cluster-up.sh [--dry-run] [--no-boot] [--keys DIR | --insecure] [--heads N --database URL] HOSTFILE
#
# Example: two hosts with 8 GPUs each
#   printf '%s\n' 'gpu-01 slots=8' 'gpu-02 slots=8' >hosts
#   scripts/cluster-up.sh --keys ~/seamark-keys hosts
#
# --dry-run    Print the commands, and run none.
# --no-boot    Do not start the daemons again when a host boots.
# --keys DIR   Create the missing keys of the suite in DIR on this machine, and copy to each host the keys that it needs.
#              To remove a host: run seamark keys revoke NAME --keys DIR, delete its line, and run this script again.
# --insecure   Use neither keys nor encryption. Only for a network on which you trust every machine.
#
# --heads N    The first N hosts are heads: one leads, and the others take over if it is lost (docs/operate/high-availability.md).
# --database URL  The PostgreSQL database of the heads, as postgresql://USER@HOST/DATABASE. Its password belongs into
#              ~/.pgpass on the heads.
#
# HOSTFILE has one line per host, `[user@]host [key=value...]`, and comments after #. Hostfiles of Open MPI, DeepSpeed,
# MPICH (host:8) and LSF (host 8) also work. The keys:
#   address=HOST   name or address by which the other hosts reach this one (default: host, as written)
#   node=NAME      name of the node (default: the host's own name; with --keys: host, as written)
#   slots=N        number of workers on the node (default: automatic). 0, for a head: it runs no workers
#   agents=N       number of agents on the host (default: 1). 0 is the same as slots=0
#   config=FILE    configuration file on that host
#   keys=DIR       directory for keys on that host (default: .config/seamark/keys in the home directory)
#   seamark=FILE   path of the seamark command on that host (default: seamark)
# A head runs lighthouse, coordinator and agent; the other hosts run an agent. 64 hosts start at a time.
#
# Each host keeps its settings in ~/.config/seamark/hosts/HOSTNAME.toml, so that the seamark command works there without
# options. At boot, the systemd unit seamark.service starts the daemons. cluster-down.sh removes both.
#
# Daemons that run already are not changed, unless HOSTFILE has another head: then they start again for that one, and
# the workers live on. For other changes, each host prints the commands that apply them. If a host fails, the script
# stops the daemons that it started, and removes their settings. Their jobs are kept.
#
# All hosts need the same release of Seamark. Otherwise the script changes nothing.
set -euo pipefail

usage="usage: cluster-up.sh [--dry-run] [--no-boot] [--keys DIR | --insecure] [--heads N --database URL] HOSTFILE"
dry_run=false boot=boot insecure=false keys="" hostfile="" heads=1 database=""
while [[ $# -gt 0 ]]; do
    argument=$1
    shift
    case $argument in
        --dry-run) dry_run=true ;;
        --no-boot) boot=no-boot ;;
        --insecure) insecure=true ;;
        --keys)
            [[ -n ${1:-} ]] || { echo "cluster-up.sh: --keys needs a directory; $usage" >&2 && exit 64; }
            keys=$1
            shift
            ;;
        --heads)
            [[ ${1:-} =~ ^[1-9][0-9]?$ ]] || { echo "cluster-up.sh: --heads needs a number of hosts; $usage" >&2 && exit 64; }
            heads=$1
            shift
            ;;
        --database)
            [[ ${1:-} == postgres*://* ]] || { echo "cluster-up.sh: --database needs an address like postgresql://USER@HOST/DATABASE" >&2 && exit 64; }
            [[ ! $1 =~ ://[^/@]*:[^/@]*@ ]] || { echo "cluster-up.sh: other users can read the password in --database: write it into ~/.pgpass on the heads" >&2 && exit 64; }
            database=$1
            shift
            ;;
        -h | --help) sed -n '2,/^set/{/^#/s/^# \{0,1\}//p}' "$0" && exit 0 ;;
        -*) echo "cluster-up.sh: there is no option $argument; $usage" >&2 && exit 64 ;;
        *) [[ -z $hostfile ]] || { echo "$usage" >&2 && exit 64; }
            hostfile=$argument ;;
    esac
done
[[ -n $hostfile ]] || { echo "$usage" >&2 && exit 64; }
[[ -z $keys ]] || ! $insecure || { echo "cluster-up.sh: use --keys or --insecure, not both; $usage" >&2 && exit 64; }
[[ $heads -eq 1 || -n $database ]] || { echo "cluster-up.sh: several heads need a PostgreSQL database: add --database; $usage" >&2 && exit 64; }
[[ -r $hostfile && ! -d $hostfile ]] || { echo "cluster-up.sh: $hostfile can't be read" >&2 && exit 78; }

# The command that receives keys on a host. mv replaces each file in one step, so a daemon never reads half a file.
install_keys() { # directory on the host
    echo "umask 077; mkdir -p $1 && new=\$(mktemp -d $1/.new.XXXXXX) &&" \
        "tar -xof - -C \"\$new\" && mv -f \"\$new\"/* $1/ && rmdir \"\$new\""
}

# shellcheck source=scripts/cluster-hosts.sh
source "$(dirname "$(readlink -f "$0")")/cluster-hosts.sh"
access=none
[[ -z $keys ]] || access=keys
! $insecure || access=insecure
steps=$(read_hosts up "$hostfile" "$access" "$boot" "$heads" "$database") || exit 78
hosts=() leaves=() commands=() downs=() nodes=() key_files=() key_directories=()
while IFS= read -r host && IFS= read -r leave && IFS= read -r up && IFS= read -r down && read -ra names &&
    IFS= read -r files && IFS= read -r directory; do
    hosts+=("$host") leaves+=("$leave") commands+=("$up") downs+=("$down") nodes+=("${names[@]}")
    key_files+=("$files") key_directories+=("$directory")
done <<<"$steps"

brought_up=() moved=() following=()

on_host() { # index, command
    echo "+ ssh ${hosts[$1]} $2"
    # BatchMode: a host that asks for a password fails at once.
    $dry_run || ssh -n -o BatchMode=yes -o ConnectTimeout=10 "${hosts[$1]}" "$2"
}

here() { # command...
    echo "+ $*"
    $dry_run || "$@"
}

give_keys() { # index
    local files=${key_files[$1]} command
    command=$(install_keys "${key_directories[$1]}")
    if [[ $files == all ]] && ! $dry_run; then
        files=$(cd "$keys" && echo *.key && find . -name '*.revoked')
    fi
    echo "+ tar -cf - -C $keys ${files//$'\n'/ } | ssh ${hosts[$1]} $command"
    # shellcheck disable=SC2086  # several names without blanks
    $dry_run || tar -cf - -C "$keys" $files | ssh -o BatchMode=yes -o ConnectTimeout=10 "${hosts[$1]}" "$command"
}

leave() { # index
    on_host "$1" "${leaves[$1]}"
}

check() { # index
    on_host "$1" "${leaves[$1]% leave --for *} --version"
}

checked() { # index, exit code
    local release
    release=$(sed -n 's/^seamark, version //p' <<<"$said")
    if [[ $1 -eq 0 ]]; then
        head_release=$release
        # A mistake in the name of a new head must not end the daemons of a cluster that runs.
        [[ $2 -eq 0 ]] || { enough=1 && echo "cluster-up.sh: ${hosts[$1]} failed with exit code $2" >&2; }
    elif [[ $2 -eq 0 && $release != "$head_release" ]]; then
        enough=78
        echo "cluster-up.sh: ${hosts[$1]} has Seamark $release, but ${hosts[0]} has $head_release: install the same release on all hosts" >&2
    fi
}

left() { # index, exit code
    # What is wrong with a host is reported when it starts.
    [[ $'\n'$said != *$'\nleft the head'* ]] || moved[$1]=yes
}

start() { # index
    if [[ -n $keys ]] && ! give_keys "$1"; then
        return "$no_keys"
    fi
    on_host "$1" "${commands[$1]}"
}

started() { # index, exit code
    if [[ $2 -eq 0 ]]; then
        # This script only stops daemons that it started. `seamark up` prints "already running" for the others. Hosts that
        # follow a new head have workers from before.
        [[ $'\n'$said == *$'\nalready running'* || -n ${moved[$1]:-} ]] || brought_up+=("$1")
        following[$1]=yes
        up=$((up + 1))
        $dry_run || echo "$up of ${#hosts[@]} hosts are up"
        return
    fi
    enough=${enough:-1}
    if [[ $2 -eq $no_keys ]]; then
        echo "cluster-up.sh: the keys could not be copied to ${hosts[$1]}" >&2
        return
    fi
    echo "cluster-up.sh: ${hosts[$1]} failed with exit code $2" >&2
    # 255 is ssh's own exit code: the connection broke, and the daemons there may run.
    [[ $2 -ne 255 ]] || interrupted_host "$1"
}

interrupted_host() { # index
    echo "cluster-up.sh: ${hosts[$1]} was interrupted while it started; run there: ${downs[$1]}" >&2
}

stop() { # index
    on_host "$1" "${downs[$1]}"
}

stopped() { # index, exit code
    [[ $2 -eq 0 ]] || echo "cluster-up.sh: the daemons on ${hosts[$1]} could not be stopped; run there: ${downs[$1]}" >&2
}

# Hosts that have left the former head, and did not start again: without an agent, a worker ends after an hour.
resume() { # index
    if [[ -n ${following[0]:-} ]]; then start "$1"; else on_host "$1" "${leaves[$1]% leave --for *} up"; fi
}

resumed() { # index, exit code
    [[ $2 -eq 0 ]] || echo "cluster-up.sh: ${hosts[$1]} has workers without an agent; run there: seamark up" >&2
}

take_down() {
    local code=$? index agents=() alone=()
    trap - EXIT
    trap '' INT TERM
    for index in ${running[@]+"${running[@]}"}; do interrupted_host "$index"; done
    running=() enough="" give_up_at=""
    # Workers from before need the new head and their own agents.
    [[ ${#moved[@]} -eq 0 ]] || brought_up=()
    [[ ${#brought_up[@]} -eq 0 ]] || echo "stopping the daemons that this script started"
    for index in ${brought_up[@]+"${brought_up[@]}"}; do
        [[ $index -eq 0 ]] || agents+=("$index")
    done
    each_host stop stopped ${agents[@]+"${agents[@]}"}
    [[ ${#agents[@]} -eq ${#brought_up[@]} ]] || each_host stop stopped 0
    for index in ${moved[@]+"${!moved[@]}"}; do
        [[ -n ${following[$index]:-} ]] || alone+=("$index")
    done
    each_host resume resumed ${alone[@]+"${alone[@]}"}
    rm -rf "$outputs"
    exit "$code"
}

# Waits for the hosts that are starting, so that they can be stopped with the others.
interrupted() { # exit code
    enough=$1 give_up_at=$((SECONDS + 60))
}

no_keys=254 up=0 head_release=""
trap take_down EXIT
trap 'interrupted 130' INT
trap 'interrupted 143' TERM

if [[ -n $keys ]]; then
    PATH=$PATH:${checkout:+$checkout/.venv/bin:}$beside
    command -v seamark >/dev/null || { echo "cluster-up.sh: --keys also needs the seamark command on this machine" >&2 && exit 78; }
    # What the command says about the next step, this script does.
    here env SEAMARK_AGENT_NODE="${nodes[0]}" seamark keys init --keys "$keys" | sed '/^next, /d'
    # Many names per call, because each call takes time.
    for ((at = 1; at < ${#nodes[@]}; at += 500)); do
        here seamark keys add --keys "$keys" "${nodes[@]:at:500}"
    done
fi

if $dry_run; then
    [[ ${#hosts[@]} -eq 1 ]] || for index in "${!hosts[@]}"; do leave "$index"; done
    for index in "${!hosts[@]}"; do start "$index"; done
    echo "# --save writes these settings to ~/.config/seamark/hosts/HOSTNAME.toml on each host"
    [[ $boot == no-boot ]] || echo "# --boot makes systemd start the daemons at boot: conf/systemd/seamark.service"
else
    [[ ${#hosts[@]} -eq 1 ]] || each_host check checked 0
    [[ -n $enough || ${#hosts[@]} -eq 1 ]] || each_host check checked $(seq 1 $((${#hosts[@]} - 1)))
    [[ -z $enough ]] || exit "$enough"
    # All at the same time: a former head would restart the jobs of the hosts that it misses.
    [[ ${#hosts[@]} -eq 1 ]] || at_once=1024 each_host leave left "${!hosts[@]}"
    [[ -z $enough ]] || exit "$enough"
    # The head first, because the agents connect to it.
    each_host start started 0
    [[ -n $enough || ${#hosts[@]} -eq 1 ]] || each_host start started $(seq 1 $((${#hosts[@]} - 1)))
    [[ -z $enough ]] || exit "$enough"
fi
brought_up=()
