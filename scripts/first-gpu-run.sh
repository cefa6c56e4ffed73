#!/usr/bin/env bash
# Checks this host, runs tests, generated scripts and benchmarks on its GPUs, and writes a report. See --help.
set -euo pipefail
checkout=$(cd "$(dirname "$0")/.." && pwd)

"$checkout/scripts/install.sh" dev
PATH=$checkout/.venv/bin:$PATH
# Otherwise each of the many processes compiles the same modules again.
unset PYTHONDONTWRITEBYTECODE
exec python "$checkout/benchmarks/first_gpu_run.py" "$@"
