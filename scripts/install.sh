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
wanted=".${extra:+[$extra]} $version"

# The distribution's Python comes first: pyenv builds without optimisations, which costs a sixth of the speed.
find_python() {
    local candidate
    for candidate in ${PYTHON:-/usr/bin/python3 python3 python3.13 python3.12 python3.11}; do
        if "$candidate" -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
            echo "$candidate"
            return
        fi
    done
    echo "install.sh: Seamark needs Python 3.11 or newer with the venv module: set PYTHON=/path/to/python" >&2
    return 69
}

# An installation for developers also serves users.
if [[ -x $venv/bin/seamark ]] && grep -qxF -e "$wanted" -e ".[dev] $version" "$venv/seamark-installed" 2>/dev/null; then
    exit 0
fi
if [[ -n ${PYTHON:-} ]] || ! "$venv/bin/python" -c 'import pip' 2>/dev/null; then
    python=$(find_python)
    echo "creating $venv with $python"
    "$python" -m venv "$venv"
fi
echo "installing Seamark and PyTorch${extra:+, with the extra $extra,} into $venv (a few minutes, the first time)"
"$venv/bin/python" -m pip install --quiet --no-compile --disable-pip-version-check --editable ".${extra:+[$extra]}"
# pip's own link to the checkout would load pathlib in each Python process, which takes as long as Python's whole start.
for link in "$venv"/lib/python*/site-packages/__editable__.seamark-*.pth; do
    printf '%s\n' "$PWD/client" "$PWD/daemons" >"$link"
done
# Compile only the modules that Seamark imports: pip would take minutes to compile all of PyTorch. Without
# PYTHONDONTWRITEBYTECODE, because otherwise every process compiles them again.
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/python" -c 'import torch._dynamo, torch.nn.parallel, seamark.inprocess.wrapper'
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/python" -c 'import seamarkd.standalone, supervisor.supervisord'
env -u PYTHONDONTWRITEBYTECODE "$venv/bin/seamark" --help-all >/dev/null
echo "$wanted" >"$venv/seamark-installed"
