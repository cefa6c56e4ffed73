#!/usr/bin/env bash
# Runs a command with programs that some tests need. It gets the missing ones from Debian's packages, or fails.
#
#   scripts/provision.sh postgresql -- scripts/test.sh tests/unit/coordinator
#   scripts/provision.sh all -- scripts/test.sh tests/integration/monitoring
#
# Names: postgresql g++ chromium prometheus pgbouncer openssh bindfs fuse slurm systemd seaweedfs azurite kubernetes
# python-tests, all.
# g++, chromium, fuse, systemd and Python's tests are installed on the system, which needs root. The others are unpacked into
# a temporary directory, because their packages would start servers. seaweedfs, with rclone, and kubernetes, with etcd and
# CoreDNS, come from conda-forge, and azurite from npm.
set -euo pipefail

usage() { sed -n '2,11s/^# \?//p' "$0"; }

names=()
while [[ ${1:---} != -- ]]; do
    case $1 in
        -h | --help) usage && exit ;;
        all)
            names+=(postgresql g++ chromium prometheus pgbouncer openssh bindfs fuse slurm systemd seaweedfs azurite)
            names+=(kubernetes python-tests)
            ;;
        *) names+=("$1") ;;
    esac
    shift
done
(($# > 1)) || { echo "provision.sh: give -- and a command after the names; see --help" >&2 && exit 64; }
shift

has() {
    local program
    for program; do
        command -v "$program" >/dev/null || return
    done
}
wants() { [[ " ${names[*]} " == *" $1 "* ]]; }
# The same places as in tests/support/kubernetes_cluster.py.
has_cni_plugins() { [[ -x $(dirname "$(command -v containerd)")/../lib/cni/bridge || -x /opt/cni/bin/bridge ]]; }

forged=()
programs=()
if wants seaweedfs && ! has weed; then
    forged+=(seaweedfs rclone)
    programs+=(weed)
fi
kubernetes=(kube-apiserver kube-controller-manager kube-scheduler kubelet kubectl etcd coredns)
if wants kubernetes && ! has "${kubernetes[@]}"; then
    forged+=(kubernetes-{server,node,client}=1.34 etcd coredns)
    programs+=("${kubernetes[@]}")
fi
if ((${#forged[@]})); then
    has micromamba || { echo "provision.sh: install micromamba, or put these on the PATH:" "${programs[@]}" >&2 && exit 69; }
    echo "== getting" "${forged[@]}"
    place=$(mktemp -d)
    trap 'rm -rf "$place"' EXIT
    micromamba create --quiet --yes --prefix "$place/env" --channel conda-forge "${forged[@]}"
    PATH+=:$place/env/bin
    has "${programs[@]}"
    "$0" "${names[@]}" -- "$@"
    exit
fi
if wants azurite && ! has azurite-blob; then
    has npm || { echo "provision.sh: install npm, or put azurite-blob on the PATH" >&2 && exit 69; }
    echo "== getting azurite"
    place=$(mktemp -d)
    trap 'rm -rf "$place"' EXIT
    npm install --silent --global --prefix "$place" azurite
    [[ -x $place/bin/azurite-blob ]]
    PATH+=:$place/bin "$0" "${names[@]}" -- "$@"
    exit
fi
installed=()
unpacked=()
for name in "${names[@]}"; do
    case $name in
        g++ | chromium) has "$name" || installed+=("$name") ;;
        systemd) has systemd-analyze || installed+=(systemd) ;;
        postgresql) has initdb || compgen -G "/usr/lib/postgresql/*/bin/initdb" >/dev/null || unpacked+=(postgresql) ;;
        prometheus | pgbouncer | bindfs) has "$name" || unpacked+=("$name") ;;
        fuse) has fusermount3 || installed+=(fuse3) ;;
        seaweedfs | azurite) ;;
        kubernetes) { has containerd ctr runc && has_cni_plugins; } || unpacked+=(containerd runc containernetworking-plugins) ;;
        python-tests)
            # Debian's package serves only Debian's own Python.
            python=$(dirname "$0")/../.venv/bin/python
            if [[ $(realpath --quiet "$python") == /usr/bin/* ]] && ! "$python" -c 'import test.test_grammar' 2>/dev/null; then
                installed+=("lib$(basename "$(realpath "$python")")-testsuite")
            fi
            ;;
        openssh) has sshd || unpacked+=(openssh-server) ;;
        slurm) has slurmd || unpacked+=(slurmd slurmctld slurm-client munge) ;;
        *) echo "provision.sh: unknown program $name; --help lists the names" >&2 && exit 64 ;;
    esac
done
((${#installed[@]} + ${#unpacked[@]})) || exec "$@"
if ! has apt-get || ((EUID && ${#installed[@]})); then
    echo "provision.sh: can't get these without root and apt-get, so install them:" "${installed[@]}" "${unpacked[@]}" >&2
    exit 69
fi

echo "== getting" "${installed[@]}" "${unpacked[@]}"
apt_get() { DEBIAN_FRONTEND=noninteractive apt-get --yes --quiet=2 --no-install-recommends "$@"; }
((EUID)) || apt_get update
((${#installed[@]} == 0)) || apt_get install "${installed[@]}" >/dev/null
((${#unpacked[@]})) || exec "$@"

place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
chmod 0755 "$place" # PostgreSQL and PgBouncer do not run as root.
mapfile -t dependencies < <(apt_get --simulate install "${unpacked[@]}" | awk '$1 == "Inst" { print $2 }')
(cd "$place" && apt_get -o APT::Sandbox::User=root download "${unpacked[@]}" "${dependencies[@]}")
for file in "$place"/*.deb; do
    dpkg --extract "$file" "$place"
done
shopt -s nullglob
# Slurm's daemons get their usual names only when their package is installed.
for file in "$place"/usr/sbin/*-wlm; do
    mv "$file" "${file%-wlm}"
done
for directory in "$place"/usr/{bin,sbin,lib/postgresql/*/bin}; do
    PATH+=:$directory
done
for directory in "$place"{,/usr}/lib/*-linux-gnu{,/slurm-wlm}; do
    export LD_LIBRARY_PATH=$directory${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}
done
"$@"
