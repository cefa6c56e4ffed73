encoder: transformer
encoder_conf: {output_size: 128, attention_heads: 2, linear_units: 1536, num_blocks: 2}
decoder: transformer
decoder_conf: {attention_heads: 2, linear_units: 1536, num_blocks: 1}
frontend_conf: {n_mels: 20}
specaug: specaug
specaug_conf: {apply_time_warp: false, freq_mask_width_range: [0, 4], time_mask_width_range: [0, 8]}
model_conf: {ctc_weight: 0.3}
optim: adam
scheduler: warmuplr
scheduler_conf: {warmup_steps: 20}
max_epoch: 5
batch_type: sorted
batch_size: 4
log_interval: 4
num_att_plot: 1
keep_nbest_models: 2
best_model_criterion: [[valid, loss, min]]
token_type: word
token_list: data/tokens.txt
train_shape_file: [data/train/shape]
valid_shape_file: [data/valid/shape]
