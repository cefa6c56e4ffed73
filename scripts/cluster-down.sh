#!/usr/bin/env bash
# Stops the daemons that scripts/cluster-up.sh started, over ssh.
#
#   scripts/cluster-down.sh [--dry-run] [--keep-jobs] HOSTFILE
#
# Example:
#   scripts/cluster-down.sh hosts
#
# --dry-run    Print the commands, and run none.
# --keep-jobs  Do not end the jobs: they save, and continue after the next cluster-up.sh. Use it for an upgrade.
#
# HOSTFILE is the file that cluster-up.sh used. Without --keep-jobs, the script also removes the settings file and the
# systemd unit that cluster-up.sh has made on each host, unless somebody has changed them. Keys and logs stay.
#
# 64 hosts stop at a time. If a host fails, the script continues with the others and exits with 1.
set -euo pipefail

usage="usage: cluster-down.sh [--dry-run] [--keep-jobs] HOSTFILE"
dry_run=false keep_jobs=false hostfile=""
for argument in "$@"; do
    case $argument in
        --dry-run) dry_run=true ;;
        --keep-jobs) keep_jobs=true ;;
        -h | --help) sed -n '2,/^set/{/^#/s/^# \{0,1\}//p}' "$0" && exit 0 ;;
        -*) echo "cluster-down.sh: there is no option $argument; $usage" >&2 && exit 64 ;;
        *) [[ -z $hostfile ]] || { echo "$usage" >&2 && exit 64; }
            hostfile=$argument ;;
    esac
done
[[ -n $hostfile ]] || { echo "$usage" >&2 && exit 64; }
[[ -r $hostfile && ! -d $hostfile ]] || { echo "cluster-down.sh: $hostfile can't be read" >&2 && exit 78; }

# shellcheck source=scripts/cluster-hosts.sh
source "$(dirname "$(readlink -f "$0")")/cluster-hosts.sh"
option=--forget
! $keep_jobs || option=--keep-jobs
steps=$(read_hosts down "$hostfile" "$option") || exit 78
hosts=() commands=()
while IFS= read -r host && IFS= read -r command; do
    hosts+=("$host") commands+=("$command")
done <<<"$steps"

trap 'rm -rf "$outputs"' EXIT
result=0

stop() { # index
    echo "+ ssh ${hosts[$1]} ${commands[$1]}"
    $dry_run || ssh -n -o BatchMode=yes -o ConnectTimeout=10 "${hosts[$1]}" "${commands[$1]}"
}

stopped() { # index, exit code
    [[ $2 -eq 0 ]] && return
    echo "cluster-down.sh: ${hosts[$1]} failed; run there: ${commands[$1]}" >&2
    result=1
}

stop_hosts() { # index...
    local index
    if $dry_run; then
        for index in "$@"; do stop "$index"; done
    else
        each_host stop stopped "$@"
    fi
}

others=$(seq $((${#hosts[@]} - 1)) -1 1)
# shellcheck disable=SC2086  # several numbers
if $keep_jobs; then
    # The head first: it makes all ranks save the same step, and can't restart a job on the hosts that are left.
    stop_hosts 0
    stop_hosts $others
else
    stop_hosts $others
    stop_hosts 0
    ! $dry_run || echo "# --forget removes ~/.config/seamark/hosts/HOSTNAME.toml and the systemd unit seamark.service on each host"
fi
exit "$result"
