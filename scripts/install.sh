#!/usr/bin/env bash
# Installs Seamark from this checkout into the virtual environment .venv. Does nothing if it is installed already.
#
#   scripts/install.sh          for users
#   scripts/install.sh dev      for developers: also what the tests need
#
# PYTHON=/path/to/python chooses the interpreter (3.11 or newer).
set -euo pipefail
cd "$(dirname "$0")/.."

extra=${1:-}
venv=.venv
version=$(git rev-parse HEAD:setup.cfg 2>/dev/null || cksum <setup.cfg)
wanted="seamark${extra:+[$extra]} $version"

find_python() {
    local candidate
    for candidate in ${PYTHON:-python3 python3.13 python3.12 python3.11}; do
        if "$candidate" -c 'import sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            echo "$candidate"
            return
        fi
    done
    echo "install.sh: Seamark needs Python 3.11 or newer with the venv module: set PYTHON=/path/to/python" >&2
    return 69
}

# pyenv builds Python without optimisations, and then the tests take a fifth longer. Distributions build theirs with them.
# Users keep the Python that they have chosen: the system's may be missing on their other hosts.
faster_python() {
    local optimised='import sysconfig; assert "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")'
    local system
    system=/usr/bin/python$("$1" -c 'import sysconfig; print(sysconfig.get_python_version())')
    if ! "$1" -c "$optimised" 2>/dev/null && "$system" -c 'import ensurepip' 2>/dev/null; then
        echo "$system"
    else
        echo "$1"
    fi
}

# An installation for developers also serves users.
if [[ -x $venv/bin/seamark ]] && grep -qxF -e "$wanted" -e "seamark[dev] $version" "$venv/seamark-installed" 2>/dev/null; then
    exit 0
fi
if [[ -n ${PYTHON:-} ]] || ! "$venv/bin/python" -c 'import pip' 2>/dev/null; then
    python=$(find_python)
    if [[ $extra == dev && -z ${PYTHON:-} ]]; then
        python=$(faster_python "$python")
    fi
    echo "creating $venv with $python"
    "$python" -m venv "$venv"
fi
echo "installing Seamark and PyTorch into $venv (a minute or two, the first time)"
"$venv/bin/python" -m pip install --quiet --no-compile --disable-pip-version-check --editable ".${extra:+[$extra]}"
# pip's own link to the checkout would load pathlib in each Python process, which takes as long as Python's whole start.
for link in "$venv"/lib/python*/site-packages/__editable__.seamark-*.pth; do
    printf '%s\n' "$PWD/client" "$PWD/daemons" >"$link"
done
# Compile only the modules that Seamark imports: pip would take minutes to compile all of PyTorch. Without
# PYTHONDONTWRITEBYTECODE, because otherwise every process compiles them again.
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/python" -c 'import torch._dynamo, torch.nn.parallel, seamark.inprocess.wrapper'
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/python" -c 'import seamarkd.standalone, supervisor.supervisord'
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/seamark" --help >/dev/null
echo "$wanted" >"$venv/seamark-installed"
