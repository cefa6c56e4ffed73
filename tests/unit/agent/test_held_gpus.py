"""Which GPUs count as held by other programs. The answers of ``nvidia-smi`` are made up."""

import pytest

from seamarkd.agent.host.held_gpus import held_among, updated


@pytest.mark.parametrize(
    ("answer", "held"),
    [
        ("", []),
        ("GPU-aa11, 20000\n", ["0"]),
        ("GPU-cc33, 20000\n", ["GPU-cc"]),
        ("GPU-bb22, 600\nGPU-aa11, 400\nGPU-bb22, 600\n", ["1"]),
        ("GPU-dd44, 20000\n", []),
        ("GPU-aa11, [N/A]\n", []),
        ("NVIDIA-SMI has failed, because of the driver\n", []),
    ],
)
def test_a_gpu_is_held_if_programs_compute_with_much_of_its_memory(answer, held):
    assert held_among(["0", "1", "2", "GPU-cc"], answer, {"0": "GPU-aa11", "1": "GPU-bb22", "2": ""}) == held


def test_the_gpus_of_jobs_keep_their_state():
    assert updated(before="ab", found="bcd", of_jobs="bc") == ["b", "d"]
