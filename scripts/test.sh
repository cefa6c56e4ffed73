#!/usr/bin/env bash
# Runs the checks: style, types and tests. Further arguments go to pytest.
#
#   scripts/test.sh                                style, types, and all tests but those of test-gpu.sh
#   scripts/test.sh -m suite                       the tests of one part: integration, inprocess, suite, replicas
#   scripts/test.sh --repeat 10 -m integration     the same tests ten times, with the number of failures
set -euo pipefail
cd "$(dirname "$0")/.."

repeat=1
# --all changes nothing; scripts may still give it.
if [[ ${1:-} == --all ]]; then
    shift
fi
if [[ ${1:-} == --repeat ]]; then
    repeat=${2:?--repeat needs a number}
    shift 2
fi
scripts/install.sh dev
PATH=$PWD/.venv/bin:$PATH
# Otherwise each of the many processes compiles the same modules again.
unset PYTHONDONTWRITEBYTECODE

ruff check .
ruff format --check .

# mypy needs one processor for a while, beside the first tests.
mypy &
mypy=$!
typed=
wait_for_mypy() {
    [[ -n $typed ]] || { wait "$mypy" && typed=yes || typed=no; }
}

# Without arguments or with one marker, four tests run at a time, because many of them wait most of the time. They run in
# the order of their folders, so that the long tests come first and all processes end at about the same time.
tests() {
    local marker=
    if (($# == 2)) && [[ $1 == -m && $2 != proof ]]; then
        marker=" and ($2)"
    elif (($#)); then
        pytest "$@"
        return
    fi
    local code=0 alone
    # The names of the files spare pytest the loading of all others.
    mapfile -t alone < <(grep -rl --include='test_*.py' --exclude-dir=gpu 'mark\.alone' tests)
    selected -m "not alone$marker" --numprocesses 4 --dist loadfile --no-loadscope-reorder || code=$?
    wait_for_mypy
    selected -m "alone$marker" "${alone[@]}" || code=$?
    return $code
}

# pytest ends with 5 if a marker selects nothing.
selected() {
    pytest "$@" || (($? == 5))
}

failed=0
for ((round = 1; round <= repeat; round++)); do
    began=$SECONDS
    if ! tests "$@"; then
        failed=$((failed + 1))
    fi
    if ((repeat > 1)); then
        echo "round $round of $repeat: $((SECONDS - began)) s, $failed failed so far"
    fi
done
wait_for_mypy
if [[ $typed == no ]]; then
    echo "mypy has found mistakes: see above" >&2
    failed=$((failed + 1))
fi
exit $((failed > 0))
