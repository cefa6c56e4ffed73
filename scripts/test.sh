#!/usr/bin/env bash
# Checks style, types, imports and the manual's links, and runs the tests.
set -euo pipefail
cd "$(dirname "$0")/.."

usage() {
    cat <<'USAGE'
Usage: scripts/test.sh [--quick | --long] [--repeat N] [ARGUMENTS OF PYTEST]

  scripts/test.sh --quick    style, types, imports, links, and the tests that start no training: for each commit
  scripts/test.sh            the same, and all other tests but the slow ones and those of test-gpu.sh: CI runs this
  scripts/test.sh -m slow    the slow tests: after a change to what they test
  scripts/test.sh --long     the slow tests, and the proofs at their long sizes, also those on GPUs: many hours

Without --quick and --long, arguments of pytest choose among all tests, also the slow ones, and one runs at a time.

Examples:
  scripts/test.sh tests/unit/cli -k status              some tests, also slow ones
  scripts/test.sh -m suite                              one marker: integration, inprocess, suite, replicas, chaos
  scripts/test.sh --repeat 10 -m integration            ten times, with the number of failures
  scripts/test.sh --long --collect-only                 lists the long tests
  scripts/test.sh --long tests/chaos tests/gpu          some of them
  scripts/test.sh --long -m waits                       those that mostly wait, beside each other: an hour
  scripts/test.sh --long -k many_kills -n 0 -s          one of them, with its output while it runs
  SEAMARK_SEED=17 scripts/test.sh tests/simulation      repeats a random run
USAGE
}

way=all
repeat=1
marker=
paths=()
gpu_paths=()
options=()
lists=no
while (($#)); do
    case $1 in
        -h | --help) usage && exit ;;
        --quick | --long)
            if [[ $way != all ]]; then
                echo "test.sh: give only one of --quick and --long" >&2
                exit 64
            fi
            way=${1#--}
            ;;
        --all) ;; # It changes nothing, but scripts may still give it.
        --repeat)
            if [[ ! ${2:-} =~ ^[1-9][0-9]*$ ]]; then
                echo "test.sh: --repeat needs a number, such as --repeat 10" >&2
                exit 64
            fi
            repeat=$2
            shift
            ;;
        -m) marker=${2?-m needs a marker} && shift ;;
        --ignore | --deselect | -k) options+=("$1" "${2?$1 needs a value}") && shift ;;
        --collect-only | --co) lists=yes ;;
        tests/gpu* | ./tests/gpu* | "$PWD"/tests/gpu*) gpu_paths+=("$1") ;;
        tests | tests/* | ./tests/* | "$PWD"/tests/*) paths+=("$1") ;;
        *) options+=("$1") ;;
    esac
    shift
done

scripts/install.sh dev
PATH=$PWD/.venv/bin:$PATH
# Otherwise each of the many processes compiles the same modules again.
unset PYTHONDONTWRITEBYTECODE

if [[ $way != long && -z $marker ]] && ((${#options[@]} + ${#paths[@]} + ${#gpu_paths[@]} == 0)); then
    marker="not slow"
fi

folders=(tests)
case $way in
    quick) folders=(tests/simulation tests/conformance tests/unit) ;;
    # pytest names each proof when it begins and ends, and shows at the end what it has printed.
    long) options=(--long --verbose -raP "${options[@]}") ;;
esac

# Without paths, --long has both parts. They can't share a run of pytest.
has_processor_part() { ((${#paths[@]} || !${#gpu_paths[@]})); }
has_gpu_part() { ((${#gpu_paths[@]})) || [[ $way == long && ${#paths[@]} == 0 ]]; }

# Lists the tests in these folders, or in the paths that follow.
list() {
    pytest --collect-only --override-ini "testpaths=$1" -m "$marker" "${options[@]}" --verbosity=-1 "${@:2}"
}
if [[ $lists == yes ]]; then
    ! has_processor_part || list "${folders[*]}" "${paths[@]}" || (($? == 5))
    ! has_gpu_part || list tests/gpu "${gpu_paths[@]}" || (($? == 5))
    exit
fi

mypy=
if [[ $way != long ]]; then
    ruff check .
    ruff format --check .
    lint-imports --no-logo
    mkdocs build # A broken link in the manual is an error.
    # mypy needs one processor for a while, beside the first tests.
    mypy &
    mypy=$!
fi
typed=yes
wait_for_mypy() {
    [[ -z $mypy ]] || wait "$mypy" || typed=no
    mypy=
}

# Runs a part of the tests. pytest ends with 5 if the arguments select nothing, which is fine if another part has tests.
part() {
    local code=0
    "$@" || code=$?
    case $code in
        0) passed=$((passed + 1)) ;;
        5) ;;
        2) exit 2 ;; # pytest was interrupted, or could not load the tests.
        *) broken=$((broken + 1)) ;;
    esac
}

# Four files run at a time, because many tests wait most of the time. They keep the order of tests/conftest.py, so that
# the long ones come first and all processes end at about the same time. The tests with the marker "alone" follow.
on_processors() {
    local alone chosen=${marker:+ and ($marker)}
    part pytest --override-ini "testpaths=${folders[*]}" -m "not alone$chosen" \
        --numprocesses 4 --dist loadfile --no-loadscope-reorder "${options[@]}" "${paths[@]}"
    wait_for_mypy
    # The names of the files spare pytest the loading of all others.
    mapfile -t alone < <(grep -rl --include='test_*.py' --exclude-dir=gpu 'mark\.alone' "${folders[@]}")
    if ((${#alone[@]})); then
        part pytest --override-ini "testpaths=${alone[*]}" -m "alone$chosen" \
            "${options[@]}" --numprocesses 0 "${paths[@]}"
    fi
}

on_gpus() {
    local code=0
    # test-gpu.sh would build the simulated GPUs even if nothing is selected.
    list tests/gpu "${gpu_paths[@]}" >/dev/null || code=$?
    ((code == 5)) || part scripts/test-gpu.sh -m "$marker" "${options[@]}" "${gpu_paths[@]}"
}

failed=0
for ((round = 1; round <= repeat; round++)); do
    began=$SECONDS passed=0 broken=0
    if [[ $way == all ]] && ((${#options[@]} + ${#paths[@]} + ${#gpu_paths[@]})); then
        part pytest -m "$marker" "${options[@]}" "${paths[@]}" "${gpu_paths[@]}"
    else
        ! has_processor_part || on_processors
        ! has_gpu_part || on_gpus
    fi
    ((passed + broken)) || echo "test.sh: the arguments select no test; --collect-only lists the tests" >&2
    if ((broken || !passed)); then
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
