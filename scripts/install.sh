#!/usr/bin/env bash
# Installs Seamark from this checkout into the virtual environment .venv. Does nothing if it is installed already.
#
#   scripts/install.sh          for users
#   scripts/install.sh dev      for developers: also what the tests need
#   scripts/install.sh dev DIR  into another directory
#
# A new environment gets the Python of .python-version, or else the newest older one that Seamark supports.
# PYTHON=/path/to/python or PYTHON=3.13 chooses another. An existing environment keeps its Python, unless that is too old
# or PYTHON names another one.
set -euo pipefail
cd "$(dirname "$0")/.."

extra=${1:-}
venv=${2:-.venv}
version=$(git rev-parse HEAD:setup.cfg 2>/dev/null || cksum <setup.cfg)
wanted=".${extra:+[$extra]} $version"

origin() { "$1" -c 'import os, sys; print(os.path.realpath(sys.base_prefix), sys.version_info[:2])'; }
is_usable() { scripts/find-python.sh "$venv/bin/python" &>/dev/null && "$venv/bin/python" -c 'import pip' 2>/dev/null; }

if [[ -z ${PYTHON:-} ]] && is_usable; then
    python=$venv/bin/python
elif ! python=$(scripts/find-python.sh "${PYTHON:-}"); then
    echo "install.sh: install Python $(<.python-version), or set PYTHON=/path/to/python" >&2
    exit 69
fi
if ! is_usable || [[ $(origin "$python") != "$(origin "$venv/bin/python")" ]]; then
    if [[ -e $venv || -L $venv ]]; then
        # It may have packages that the user has installed.
        mv --no-target-directory --backup=numbered "$venv" "$venv-old"
        echo "$venv has another Python or is incomplete, so it is now $venv-old: delete it, or install its packages again"
    fi
    echo "creating $venv with $python ($("$python" --version))"
    "$python" -m venv "$venv"
fi

# An installation for developers also serves users.
if [[ -x $venv/bin/seamark ]] && grep -qxF -e "$wanted" -e ".[dev] $version" "$venv/seamark-installed" 2>/dev/null; then
    exit 0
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
