#!/usr/bin/env bash
# Installs what the tests need, and runs the linter and a tier or an area of the tests.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/budget.sh

usage() {
    cat <<'USAGE'
Usage: scripts/test.sh [--quick] [--repeat N] [ARGUMENTS OF PYTEST]

  scripts/test.sh                            tier 1: the linter, the light unit tests, one test of each main feature
  scripts/test.sh -x -k status               options go to pytest, and don't change the tier
  scripts/test.sh --quick                    tier 1 without the end-to-end tests
  scripts/test.sh --tier 2                   the tests that CI adds; some need PostgreSQL
  scripts/test.sh tests/integration/keeper   all tests of an area, whatever their tier: after a change to that area
  scripts/test.sh tests/gpu                  the tests on GPUs, real or simulated; give no other area beside it
  scripts/test.sh --long tests/chaos         an area's long tests, its proofs at their long sizes, and new examples of properties
  scripts/test.sh --repeat 10 tests/e2e      ten times, with the number of failures
  SEAMARK_SEED=17 scripts/test.sh tests/simulation   chooses the seed of the random tests

Four files run at a time; -n 0 or -s runs one. scripts/test-release.sh runs all of tier 3.
USAGE
}

repeat=1
tiers=
is_area=no
runner=(pytest --numprocesses auto --dist loadfile --no-loadscope-reorder)
arguments=()
while (($#)); do
    case $1 in
        -h | --help) usage && exit ;;
        --quick) arguments+=(--ignore tests/e2e) ;;
        --repeat)
            if [[ ! ${2:-} =~ ^[1-9][0-9]*$ ]]; then
                echo "test.sh: --repeat needs a number, such as --repeat 10" >&2
                exit 64
            fi
            repeat=$2
            shift
            ;;
        --ignore | --deselect) arguments+=("$1" "${2?$1 needs a path}") && shift ;;
        tests/gpu* | ./tests/gpu* | "$PWD"/tests/gpu*) runner=(scripts/test-gpu.sh) && arguments+=("$1") && is_area=yes ;;
        --long | tests* | ./tests* | "$PWD"/tests*) arguments+=("$1") && is_area=yes ;;
        --tier) arguments+=("$1" "${2?$1 needs 1, 2 or 3}") && tiers+=$2 && shift ;;
        --tier=*) arguments+=("$1") && tiers+=${1#*=} ;;
        *) arguments+=("$1") ;;
    esac
    shift
done

scripts/install.sh dev
PATH=$PWD/.venv/bin:$PATH
# Otherwise each of the many processes compiles the same modules again.
unset PYTHONDONTWRITEBYTECODE

SECONDS=0
ruff check .
ruff format --check .
failed=0
for ((round = 1; round <= repeat; round++)); do
    "${runner[@]}" "${arguments[@]}" || case $? in
        2) exit 2 ;; # pytest was interrupted, or could not load the tests.
        *) failed=$((failed + 1)) ;;
    esac
    ((repeat == 1)) || echo "round $round of $repeat: $failed failed so far"
done
if [[ $is_area == no ]] && ((repeat == 1)); then
    case ${tiers:-1} in
        1) report_time "tier 1" 10 ;;
        2) report_time "tier 2, without the tests on GPUs," 12 ;;
    esac
fi
exit $((failed > 0))
