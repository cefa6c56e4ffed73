#!/usr/bin/env bash
# Tests --auto-resume with generated training scripts. --help has examples.
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/install.sh dev
unset PYTHONDONTWRITEBYTECODE
PATH=$PWD/.venv/bin:$PATH
cd tests
exec python -m recipes "$@"
