output_dir: out
device: cpu
dtype: fp32
seed: 0
shuffle: true
epochs: 4
batch_size: 2
gradient_accumulation_steps: 2
max_steps_per_epoch: null
resume_from_checkpoint: false
tokenizer:
  _component_: torchtune.models.qwen2.qwen2_tokenizer
  path: data/qwen/vocab.json
  merges_file: data/qwen/merges.txt
  special_tokens_path: data/qwen/tokenizer.json
dataset: {_component_: torchtune.datasets.alpaca_dataset, source: json, data_files: data/tasks.json}
model:
  _component_: torchtune.models.qwen2.qwen2
  vocab_size: 259
  num_layers: 2
  num_heads: 2
  num_kv_heads: 2
  embed_dim: 16
  intermediate_dim: 32
  max_seq_len: 512
  attn_dropout: 0.1
checkpointer:
  _component_: torchtune.training.FullModelHFCheckpointer
  checkpoint_dir: data/qwen
  checkpoint_files: [model.safetensors]
  output_dir: out
  model_type: QWEN2
optimizer: {_component_: torch.optim.AdamW, lr: 1e-3}
lr_scheduler: {_component_: torchtune.training.lr_schedulers.get_cosine_schedule_with_warmup, num_warmup_steps: 4}
loss: {_component_: torchtune.modules.loss.CEWithChunkedOutputLoss}
metric_logger: {_component_: torchtune.training.metric_logging.TensorBoardLogger, log_dir: out/logs}
