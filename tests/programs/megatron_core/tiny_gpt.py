"""A small GPT of Megatron-Core, with its optimizer, its schedule and its data. It knows nothing of Seamark.

The words of the command line choose: ``tensor``, ``pipeline``, ``chunks`` (two for each stage) and ``experts`` divide
the model among two ranks each, ``overlap`` lets communication run beside the passes, ``early`` begins that in the
update, ``whole`` gives each rank a whole optimizer, and ``fp32`` or ``fp16`` stand in the place of bf16.
"""

import hashlib
import json
import os
import sys

import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import model_parallel_cuda_manual_seed
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils

STEPS, MICRO_BATCHES, ROWS, LENGTH, WORDS = 12, 2, 2, 8, 32


def normalize(layer, values):
    weights = layer.weight.float(), layer.bias.float()
    return torch.layer_norm(values.float(), layer.normalized_shape, *weights).to(values.dtype)


def largest(values, k, dim):
    places = values.cpu().topk(k, dim).indices.cuda()
    return values.gather(dim, places), places


# The simulated GPUs have no topk, and no backward pass of LayerNorm in 16 bits.
torch.topk, torch.nn.LayerNorm.forward = largest, normalize
# Without Transformer Engine, release 0.16.1 does not define this name.
moe_utils.te_general_gemm = None


def two_if(word):
    return 2 if word in sys.argv else 1


def join_ranks():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    divide_ranks()


def divide_ranks():
    parallel_state.destroy_model_parallel()
    parallel_state.initialize_model_parallel(
        two_if("tensor"), two_if("pipeline"), 2 if "chunks" in sys.argv else None,
        expert_model_parallel_size=two_if("experts"),
    )  # fmt: skip


def build():
    """Returns the chunks of this rank's stage, the optimizer and the schedule."""
    torch.manual_seed(0)
    model_parallel_cuda_manual_seed(1 + parallel_state.get_pipeline_model_parallel_rank())
    dtype = torch.float32 if "fp32" in sys.argv else torch.float16 if "fp16" in sys.argv else torch.bfloat16
    precision = {"bf16": dtype == torch.bfloat16, "fp16": dtype == torch.float16, "params_dtype": dtype}
    experts, overlaps = 2 if "experts" in sys.argv else None, "overlap" in sys.argv
    config = TransformerConfig(
        num_layers=two_if("pipeline") * two_if("chunks"), hidden_size=16, num_attention_heads=2,
        hidden_dropout=0.1, attention_dropout=0.1, pipeline_dtype=dtype, **precision,
        tensor_model_parallel_size=two_if("tensor"), pipeline_model_parallel_size=two_if("pipeline"),
        virtual_pipeline_model_parallel_size=2 if "chunks" in sys.argv else None,
        num_moe_experts=experts, expert_model_parallel_size=two_if("experts"), add_bias_linear=not experts,
        finalize_model_grads_func=finalize_model_grads,
    )  # fmt: skip
    division = {"use_distributed_optimizer": "whole" not in sys.argv, "overlap_param_gather": overlaps}
    buckets = DistributedDataParallelConfig(overlap_grad_reduce=overlaps, bucket_size=1000, **division)
    chunks = [DistributedDataParallel(config, buckets, chunk(config, number)) for number in range(two_if("chunks"))]
    config.no_sync_func = [each.no_sync for each in chunks] if len(chunks) > 1 else chunks[0].no_sync
    # With fp16, the first scale is too large, and each third good step doubles it, so some updates are left out.
    settings = OptimizerConfig(
        lr=0.01, min_lr=0.001, initial_loss_scale=2.0**17, loss_scale_window=3, hysteresis=2, **precision, **division,
        overlap_param_gather_with_optimizer_step="early" in sys.argv,
    )  # fmt: skip
    optimizer = get_megatron_optimizer(settings, chunks)
    config.grad_scale_func = optimizer.scale_loss
    # The rate stays as it is for five steps, so a schedule that has counted the first ones twice would show.
    schedule = OptimizerParamScheduler(
        optimizer, init_lr=0.01, max_lr=0.01, min_lr=0.001, lr_warmup_steps=0, lr_decay_style="WSD",
        lr_decay_steps=STEPS * samples_of_a_step(), wsd_decay_steps=(STEPS - 5) * samples_of_a_step(),
        lr_wsd_decay_style="cosine", start_wd=0.01, end_wd=0.1, wd_incr_steps=200, wd_incr_style="linear",
    )  # fmt: skip
    return chunks, optimizer, schedule


def chunk(config, number):
    place = {"ignore_virtual": False, "vp_stage": number if "chunks" in sys.argv else None}
    model = GPTModel(
        config, get_gpt_layer_local_spec(config.num_moe_experts), WORDS, LENGTH, vp_stage=place["vp_stage"],
        pre_process=parallel_state.is_pipeline_first_stage(**place),
        post_process=parallel_state.is_pipeline_last_stage(**place),
    ).cuda()  # fmt: skip
    return model if "fp32" in sys.argv else Float16Module(config, model)


def samples_of_a_step():
    return MICRO_BATCHES * ROWS * parallel_state.get_data_parallel_world_size()


def batches_after(consumed):
    """This rank's micro-batches of one step."""
    first = consumed + parallel_state.get_data_parallel_rank() * MICRO_BATCHES * ROWS
    for row in range(first, first + MICRO_BATCHES * ROWS, ROWS):
        yield torch.randint(WORDS, (ROWS, LENGTH + 1), generator=torch.Generator().manual_seed(row)).cuda()


def forward(batches, model):
    tokens = next(batches)
    positions = torch.arange(LENGTH, device="cuda").expand(ROWS, -1)
    hidden = torch.ones(1, 1, LENGTH, LENGTH, device="cuda").triu(1).bool()
    output = model(tokens[:, :-1], positions, hidden, labels=tokens[:, 1:].contiguous())
    return output, lambda losses: (losses.float().mean(), {"loss": losses.detach().float().mean()})


def passes(chunks, consumed, *, forward_only):
    """Returns the losses, which only the last stage has."""
    results = get_forward_backward_func()(
        forward_step_func=forward, data_iterator=[batches_after(consumed) for _ in chunks], model=chunks,
        num_microbatches=MICRO_BATCHES, seq_length=LENGTH, micro_batch_size=ROWS, forward_only=forward_only,
    )  # fmt: skip
    return [result["loss"].item() for result in results]


def train_step(chunks, optimizer, schedule, consumed):
    for each in chunks:
        each.zero_grad_buffer()
    optimizer.zero_grad()
    losses = passes(chunks, consumed, forward_only=False)
    has_updated, _, _ = optimizer.step()
    if has_updated:
        schedule.step(samples_of_a_step())
    return losses


def set_hooks(chunks, *, on):
    """As in Megatron-LM, the first step does not gather the weights in its forward pass."""
    for each in chunks if "overlap" in sys.argv else ():
        each.enable_forward_pre_hook() if on else each.disable_forward_pre_hook(param_sync=False)


@torch.no_grad()
def evaluate(chunks):
    """Returns the losses on one batch. With ``overlap``, this gathers the weights before the next step does."""
    for each in chunks:
        each.eval()
    losses = passes(chunks, 10_000, forward_only=True)
    for each in chunks:
        each.train()
    return losses


def digest(chunks):
    # With ``early``, another stream may still be gathering the weights.
    torch.cuda.synchronize()
    weights = [weight.detach().float().cpu().numpy() for each in chunks for weight in each.parameters()]
    return hashlib.sha256(b"".join(map(bytes, weights))).hexdigest()


def write_result(chunks, consumed, losses):
    told = [None] * dist.get_world_size()
    dist.all_gather_object(told, [consumed, losses, digest(chunks)])
    if dist.get_rank() == 0:
        with open("result.json", "w") as file:
            json.dump(told, file)
    dist.destroy_process_group()
