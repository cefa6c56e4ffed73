#!/usr/bin/env bash
# Tests --auto-resume with the frameworks and versions that docs/frameworks.md names and that CI does not install. Each
# set is installed into a copy of .venv, which is removed afterwards. A set that can't be installed there gets the
# newest older Python on this host that its pins allow, from an environment such as .venv-3.13 (7 GB), which stays.
# All sets take hours. A failure does not stop the others, and the last line names the sets to run again.
#
#   scripts/test-frameworks.sh                       all sets
#   scripts/test-frameworks.sh trl oldest            some of them: trl, deepspeed, deepspeed-old, torchtitan, megatron,
#                                                    torchao, loggers, oldest
#   scripts/test-frameworks.sh public                the trainings of docs/train/packages.md that install from PyPI
#   scripts/test-frameworks.sh public:litgpt         one of these
set -euo pipefail
cd "$(dirname "$0")/.."

scripts/install.sh dev
unset PYTHONDONTWRITEBYTECODE
# With its own copy and the lock below, another run of this script can test other sets at the same time.
copy=$PWD/.venv-frameworks-$$
trap 'rm -rf "$copy"' EXIT
PATH=$copy/bin:$PATH
own_version=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')

# Hard links make the copy at once. pip replaces files and does not write into them, so the original stays as it is.
install_into_copy_of() { # the environment, the arguments of pip...
    rm -rf "$copy"
    cp --archive --link "$1" "$copy" &&
        sed --in-place "1s|.*|#!$copy/bin/python|" "$copy/bin/seamark" "$copy/bin/torchrun" &&
        # An old release of these has no wheel for a new Python, and its build would fail only after minutes.
        "$copy/bin/python" -m pip install --quiet --no-compile --disable-pip-version-check \
            --only-binary numpy,scipy,pandas,pyarrow,tokenizers "${@:2}"
}

# AT_MOST names the newest Python to try, for packages that a newer one installs but can't import, or can't install at all.
install() {
    local version environment
    for version in $(scripts/find-python.sh --versions | sed -n "/^${AT_MOST:-$own_version}$/,\$p"); do
        echo "== installing $* on Python $version"
        environment=.venv
        if [[ $version != "$own_version" ]]; then
            environment=.venv-$version
            rm -rf "$copy" # It is first in the PATH.
            PYTHON=$version flock .venv scripts/install.sh dev "$environment" </dev/null || continue
        fi
        install_into_copy_of "$environment" "$@" && return
    done
    echo "test-frameworks.sh: no Python on this host can install $*" >&2
    exit 1
}

on_gpus() { # how many, the command...
    if python -c "import sys, torch; sys.exit(torch.cuda.device_count() < $1)"; then
        "${@:2}"
    else
        echo "== on simulated GPUs"
        env -u CUDA_VISIBLE_DEVICES tests/gpu/simulator/run "$@"
    fi
}

check() { "$@" || has_failed=yes; }

test_set() {
    local has_failed=no
    case $1 in
    trl)
        install trl peft torchao
        check python -m pytest tests/unit/client/auto/trainers/test_frozen_weights.py
        check python -m pytest tests/integration/frameworks/test_exports.py
        check python -m pytest tests/integration/frameworks/test_auto_resume_trl.py tests/integration/auto_resume/test_patches.py
        check python -m pytest --long tests/integration/frameworks/test_auto_resume_transformers.py -k peft
        check on_gpus 2 python -m pytest --long tests/gpu/test_auto_resume_on_gpus.py -k peft
        ;;
    deepspeed)
        install deepspeed==0.20.4 ninja peft
        check python -m pytest tests/integration/frameworks/test_auto_resume_deepspeed.py
        check python -m pytest --long tests/integration/frameworks/test_auto_resume_deepspeed.py
        check python -m pytest tests/integration/frameworks/test_deepspeed_loops.py
        check python -m pytest tests/integration/*/test_{deepspeed,launched_ranks,changed_frameworks}.py -k deepspeed
        check python -m pytest --long tests/integration/snapshots/test_bad_steps.py -k "deepspeed or zero2"
        check python -m pytest tests/integration/auto_resume/test_failures.py -k deepspeed
        check on_gpus 2 python -m pytest --long tests/gpu/test_deepspeed_on_gpus.py
        install deepspeed==0.19.5 ninja
        check python -m pytest tests/integration/frameworks/test_deepspeed_loops.py -k export
        ;;
    deepspeed-old)
        # These two releases can't be imported with a newer Python or torch.
        AT_MOST=3.13 install deepspeed==0.17.6 torch==2.15.0 ninja
        check python -m pytest tests/integration/auto_resume/test_failures.py -k deepspeed
        AT_MOST=3.13 install deepspeed==0.16.9 torch==2.15.0 ninja
        check python -m pytest tests/integration/frameworks/test_deepspeed_loops.py -k one_kill
        install deepspeed==0.18.9 ninja
        # On CPUs, its ZeRO 2 also fails under torchrun.
        check python -m pytest tests/integration/frameworks/test_deepspeed_loops.py -k "one_kill and zero3"
        ;;
    torchtitan)
        install torchtitan==0.3.0
        check on_gpus 2 python -m pytest tests/gpu/test_auto_resume_torchtitan.py
        check on_gpus 2 python -m pytest tests/integration/auto_resume/test_failures.py -k torchtitan
        # This release can't be imported with an older torch.
        install torchtitan==0.4.0 torch==2.15.0
        check on_gpus 2 python -m pytest tests/gpu/test_auto_resume_torchtitan.py
        check on_gpus 2 python -m pytest tests/integration/auto_resume/test_failures.py -k torchtitan
        ;;
    torchao)
        install torchao bitsandbytes
        # With it, bitsandbytes would ask a hub for code at its import.
        python -m pip uninstall --quiet --yes kernels
        check python -m pytest tests/unit/client/tracking/test_low_bit_libraries.py
        check python -m pytest tests/integration/auto_resume/test_failures.py -k "torchao or bitsandbytes"
        check on_gpus 2 python -m pytest tests/gpu/test_low_bit_on_gpus.py
        ;;
    loggers)
        install wandb mlflow-skinny sqlalchemy alembic flask flask-cors optuna pandas typeguard
        check python -m pytest tests/unit/client/variables/test_tables.py
        check python -m pytest tests/unit/client/auto/loops/test_same_run.py -k typechecked
        check python -m pytest tests/integration/auto_resume/test_{loggers_and_sweeps,wandb_online,patches}.py
        install swanlab comet_ml clearml
        check python -m pytest tests/integration/auto_resume/test_{other_trackers,patches}.py
        # This release writes its file only in whole blocks.
        install wandb==0.30.0
        check python -m pytest tests/integration/auto_resume/test_{loggers_and_sweeps,wandb_online}.py -k "each_row_once or online"
        AT_MOST=3.12 install aim==3.29.1
        check python -m pytest tests/integration/auto_resume/test_other_trackers.py -k aim
        ;;
    public:*)
        # Each gets its own environment, because their requirements conflict.
        line=$(PYTHONPATH=tests .venv/bin/python -m public --requirements "${1#*:}")
        read -r -a row <<<"$line"
        # On a newer Python, LLaMA-Factory's datasets can't pickle, and ESPnet's workers import it again in each epoch.
        [[ ${row[0]} != @(llamafactory|espnet) ]] || local AT_MOST=3.13
        install "${row[@]:1}"
        # The older transformers that some of them need can't be imported beside it.
        [[ ${row[0]} != @(llamafactory|swift) ]] || python -m pip uninstall --quiet --yes kernels
        # LeRobot imports transformers if it is there, but needs an older huggingface_hub.
        [[ ${row[0]} != lerobot ]] || python -m pip uninstall --quiet --yes transformers kernels
        PYTHONPATH=tests check python -m public "${row[0]}"
        ;;
    megatron)
        # This release needs torch.jit.script at its import, and torch 2.16 has removed that.
        install megatron-core==0.16.1 'torch==2.14.*'
        check on_gpus 4 python -m pytest --long tests/gpu/test_megatron_on_gpus.py
        check on_gpus 4 python -m pytest -m "not proof" tests/gpu/test_megatron_on_gpus.py
        ;;
    oldest)
        trainers=(tests/unit/client/auto/trainers/test_auto_resume_{trainer,lightning_trainer}.py)
        # Old releases of Lightning import pkg_resources. Those of the package "lightning" also need a web server.
        # This one uses np.Inf, and the last NumPy that has it ends at Python 3.12.
        AT_MOST=3.12 install pytorch-lightning==2.0.1 'numpy<2' 'setuptools<81'
        python -m pip uninstall --quiet --yes lightning transformers
        # With this Lightning, the reference of that test fails without Seamark.
        check python -m pytest "${trainers[1]}" -k "not continues_as_it_began"
        check python -m pytest tests/integration/auto_resume/test_failures.py -k lightning
        check python -m pytest --long tests/integration/auto_resume/test_failures.py -k lightning
        install transformers==4.57.6
        python -m pip uninstall --quiet --yes kernels peft
        check python -m pytest "${trainers[0]}"
        check python -m pytest tests/integration/auto_resume/test_failures.py -k transformers
        check python -m pytest --long tests/integration/auto_resume/test_failures.py -k transformers
        check on_gpus 2 python -m pytest tests/gpu/test_auto_resume_on_gpus.py -k fsdp1
        # The tokenizers that it pins end at Python 3.13.
        AT_MOST=3.13 install transformers==4.45.2 pytorch-lightning==2.2.5 'setuptools<81'
        python -m pip uninstall --quiet --yes kernels peft lightning
        # These releases can't load their own checkpoints with torch's present default.
        TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD=1 check python -m pytest "${trainers[@]}" -k "not continues_as_it_began"
        install transformers==5.3.0 lightning==2.5.0.post0
        # That release can't be imported beside the present ones of these.
        python -m pip uninstall --quiet --yes kernels peft
        check python -m pytest "${trainers[@]}"
        # Also under torchrun, this Trainer can't load its own checkpoint to "cpu:0", the default device of several ranks.
        CUDA_VISIBLE_DEVICES='' ACCELERATE_TORCH_DEVICE=cpu \
            check python -m pytest --long tests/integration/frameworks/test_auto_resume_transformers.py -k change_no_step
        ;;
    *)
        echo "test-frameworks.sh: no set is called $1: give trl, deepspeed, deepspeed-old, torchtitan, megatron, torchao, loggers, oldest or public" >&2
        exit 2
        ;;
    esac
    [[ $has_failed == no ]]
}

(($#)) || set -- trl deepspeed deepspeed-old torchtitan megatron torchao loggers oldest public
names=()
for name; do
    if [[ $name == public ]]; then
        trainings=$(PYTHONPATH=tests .venv/bin/python -m public --requirements | sed 's/ .*//; s/^/public:/')
        mapfile -t -O "${#names[@]}" names <<<"$trainings"
    else
        names+=("$name")
    fi
done

failed=()
# A failed installation has to end its set, and bash would ignore "set -e" in the condition of an "if".
set +e
for name in "${names[@]}"; do
    echo "== $name"
    began=$SECONDS
    (
        set -e
        test_set "$name"
    )
    case $? in
    0) outcome=passed ;;
    *) outcome=failed && failed+=("$name") ;;
    esac
    echo "== $name has $outcome after $((SECONDS - began)) s"
done
if ((${#failed[@]})); then
    echo "Run the failed sets again with: scripts/test-frameworks.sh ${failed[*]}" >&2
    exit 1
fi
