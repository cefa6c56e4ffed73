from olmo_core.data import NumpyDataLoaderConfig, NumpyFSLDatasetConfig, TokenizerConfig
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig, CosWithWarmup
from olmo_core.train import Duration, TrainerConfig, prepare_training_environment, teardown_training_environment
from olmo_core.train.callbacks import CheckpointerCallback, MetricSaverCallback
from olmo_core.train.train_module import TransformerDataParallelConfig, TransformerTrainModuleConfig

if __name__ == "__main__":
    prepare_training_environment(seed=0, backend="gloo")
    model = TransformerConfig.llama_like(d_model=32, vocab_size=64, n_layers=2, n_heads=2).build(init_device="meta")
    module = TransformerTrainModuleConfig(
        rank_microbatch_size=64,
        max_sequence_length=16,
        optim=AdamWConfig(lr=1e-3),
        scheduler=CosWithWarmup(warmup=5),
        max_grad_norm=1.0,
        dp_config=TransformerDataParallelConfig(name="fsdp"),
    ).build(model)
    tokenizer = TokenizerConfig(vocab_size=64, eos_token_id=0, pad_token_id=1)
    dataset = NumpyFSLDatasetConfig(
        paths=["data/tokens.npy"], sequence_length=16, tokenizer=tokenizer, dtype="uint16", work_dir="cache"
    ).build()
    loading = NumpyDataLoaderConfig(global_batch_size=256, seed=0)
    loader = loading.build(dataset, dp_process_group=module.dp_process_group)
    config = TrainerConfig(save_folder="out", save_overwrite=True, max_duration=Duration.epochs(4))
    config.add_callback("checkpointer", CheckpointerCallback(save_interval=20, ephemeral_save_interval=7))
    config.add_callback("metrics", MetricSaverCallback(save_interval=1))
    config.build(module, loader).fit()
    teardown_training_environment()
