#!/usr/bin/env bash
# Runs tests/gpu with each of torch's NCCL backends: on this host's GPUs, or on 4 simulated ones if it has none. It ends
# with a report for an issue. Further arguments go to pytest.
#
#   scripts/test-gpu.sh                              all tests
#   scripts/test-gpu.sh -k live_state                some of them
#   scripts/test-gpu.sh --long                       the proofs, at their long sizes
#   TORCH_DIST_USE_NCCL2=1 scripts/test-gpu.sh       only with ProcessGroupNCCL2; 0 is ProcessGroupNCCL, if torch has it
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/install.sh dev
PATH=$PWD/.venv/bin:$PATH
# Otherwise each of the many processes compiles the same modules again.
unset PYTHONDONTWRITEBYTECODE

# In torch 2.16, ProcessGroupNCCL is only another name of ProcessGroupNCCL2.
about_torch=$(python -c 'import torch
first, second = (getattr(torch._C._distributed_c10d, f"ProcessGroupNCCL{end}", None) for end in ("", 2))
print(torch.cuda.is_available(), first is not second, second is not None)')
read -r has_gpus has_first has_second <<<"$about_torch"

# The tests mostly wait, so three run at a time on simulated GPUs. Real GPUs can't be shared by two NCCL jobs safely.
on_gpus=()
options=(--numprocesses 3 --maxschedchunk 1)
if [[ -n ${SIMULATED_GPUS:-} ]]; then
    echo "== on $SIMULATED_GPUS simulated GPUs"
elif [[ $has_gpus == True ]]; then
    echo "== on this host's GPUs"
    options=()
else
    echo "== on 4 simulated GPUs, because torch finds no real one"
    on_gpus=(env -u CUDA_VISIBLE_DEVICES tests/gpu/simulator/run 4)
    "${on_gpus[@]}" true || {
        code=$?
        echo "No tests were run." >&2
        [[ $code == 69 && ${CI:-} != true ]] && exit 0
        exit "$code"
    }
fi

names=(ProcessGroupNCCL ProcessGroupNCCL2)
if [[ $has_second == False && ${TORCH_DIST_USE_NCCL2:-} == 1 ]]; then
    echo "This torch has no ProcessGroupNCCL2: unset TORCH_DIST_USE_NCCL2, or install torch 2.14 or newer." >&2
    exit 2
elif [[ $has_second == False ]]; then
    backends=(0)
elif [[ $has_first == False || ${TORCH_DIST_USE_NCCL2:-} == 1 ]]; then
    backends=(1)
elif [[ -n ${TORCH_DIST_USE_NCCL2:-} ]]; then
    backends=(0)
else
    backends=(0 1)
fi

place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
failed=0
results=()
for backend in "${backends[@]}"; do
    echo "== ${names[backend]}"
    results+=("$place/${names[backend]}.xml")
    TORCH_DIST_USE_NCCL2=$backend "${on_gpus[@]}" \
        pytest --override-ini testpaths=tests/gpu --junit-xml "${results[-1]}" "${options[@]}" "$@" || failed=1
done
"${on_gpus[@]}" python tests/gpu/gpu_report.py "${results[@]}"
exit "$failed"
