"""The rows of docs/train/packages.md that install from PyPI."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from public import inputs

PROGRAMS = Path(__file__).with_name("programs")


class Training(NamedTuple):
    """What a training needs from PyPI, its command without Seamark, what writes its data, and where its curves are."""

    requirements: str
    command: str
    make_inputs: Callable[[Path], None] = lambda _: None
    curves: str = ""
    moves: bool = False
    """Whether the kill repeats at least a quarter of the steps, and the job after SIGTERM finds an empty machine."""
    loses_host: bool = False
    """Whether a job that moves gets no SIGTERM: its machine vanishes some steps after a periodic checkpoint."""
    kill: float = 0.43
    """The share of the backward passes that come before the kill, unless the job moves."""
    sigterm: float = 0.87
    """The same for SIGTERM. Repeated passes count too."""
    crowded: bool = True
    """Whether a job that moves also has a directory in use, memory for 1.2 copies of its state, and W&B offline."""
    state_megabytes: float | None = None
    """The size of one copy, if the tensors of the undisturbed run give a wrong one."""
    project: Path | None = None
    """A folder whose content each machine has in its working directory."""


YOLO = "yolo train model=yolo11n.yaml data=data/boxes.yaml epochs=4 close_mosaic=2 imgsz=64 batch=4 nbs=8 device=cpu"
CLIP = (
    "-m open_clip_train.main --model local-dir:data/clip --train-data data/captions.csv --batch-size 4 --epochs 3 "
    "--workers 1 --warmup 5 --precision fp32 --device cpu"
)
LITGPT = (
    "litgpt finetune_lora data/gpt --data JSON --data.json_path data/tasks.json --data.val_split_fraction 0.1 "
    "--data.num_workers 1 --precision 32-true --train.epochs 3 --train.global_batch_size 4 --train.micro_batch_size 2 "
    "--train.lr_warmup_steps 4 --train.save_interval 10 --eval.interval 8 --eval.max_new_tokens 4"
)
TWO_RANKS = "torchrun --standalone --nproc-per-node 2"
OF_CLIP = "open_clip_torch==4.3.0 webdataset pandas"
# Composer pins an old torch, and runs with the present one.
OF_COMPOSER = (
    "--no-deps mosaicml==0.32.1 torchvision torch_optimizer pytorch-ranger coolname==2.2.0 tabulate py-cpuinfo zipp "
    "importlib_metadata==8.9.0 mosaicml-cli==0.7.5 argcomplete arrow backoff gql==3.5.3 graphql-core==3.2.6 "
    "prompt_toolkit==3.0.36 questionary==2.0.1 ruamel.yaml termcolor validators wcwidth websockets==11.0.3 rich==13.9.4"
)
OF_TRAINER = (
    "--use_cpu true --ddp_backend gloo --output_dir out --num_train_epochs 4 --per_device_train_batch_size 2 "
    "--gradient_accumulation_steps 2 --learning_rate 1e-3 --lora_dropout 0.1 --logging_steps 2 --eval_strategy steps "
    "--eval_steps 7 --save_steps 24 --report_to tensorboard"
)
LLAMA_FACTORY = (
    "-m llamafactory.launcher --stage sft --do_train --model_name_or_path data/qwen --template qwen --dataset tasks "
    f"--finetuning_type lora --val_size 0.1 --plot_loss --overwrite_output_dir {OF_TRAINER}"
)
SWIFT = (
    "-m swift.cli.sft --model data/qwen --model_type qwen2 --template qwen --dataset data/tasks.json "
    f"--torch_dtype float32 --split_dataset_ratio 0.1 {OF_TRAINER}"
)
TORCHTUNE = f"tune run --standalone --nproc-per-node 2 full_finetune_distributed --config {PROGRAMS}/torchtune.yaml"
MACE = (
    "-m mace.cli.run_train --name water --train_file data/water.xyz --E0s average --hidden_irreps 4x0e --max_ell 1 "
    "--correlation 2 --batch_size 4 --max_num_epochs 6 --ema --swa --start_swa 4 --device cpu --distributed "
    "--launcher torchrun"
)
CHEMPROP = (
    "chemprop train --data-path data/chains.csv --output-dir out --accelerator cpu --devices 2 --epochs 3 "
    "--warmup-epochs 1 --batch-size 4 --message-hidden-dim 16 --ffn-hidden-dim 16 --dropout 0.1 --pytorch-seed 0"
)
FLAG_EMBEDDING = (
    "-m FlagEmbedding.finetune.embedder.encoder_only.base --model_name_or_path data/bert --output_dir out "
    "--train_data data/queries.jsonl --train_group_size 3 --same_dataset_within_batch True --negatives_cross_device "
    "--temperature 0.02 --learning_rate 1e-4 --num_train_epochs 4 --per_device_train_batch_size 2 "
    "--dataloader_drop_last True --gradient_checkpointing --logging_steps 1 --save_steps 20 --report_to tensorboard "
    "--use_cpu true --ddp_backend gloo"
)
LEROBOT = (
    "-m lerobot.scripts.lerobot_train --dataset.repo_id=local/pusht --dataset.root=data/pusht --policy.type=diffusion "
    "--policy.down_dims=[64,128] --policy.num_inference_steps=2 --policy.device=cpu --policy.push_to_hub=false "
    "--env.type=pusht --env.obs_type=environment_state_agent_pos --env.episode_length=10 --eval.n_episodes=2 "
    "--eval.batch_size=2 --steps=80 --batch_size=4 --num_workers=1 --log_freq=3 --save_freq=25 --eval_freq=30 "
    "--wandb.enable=true --wandb.mode=offline"
)
ESPNET = (
    f"-m espnet2.bin.asr_train --config {PROGRAMS}/espnet.yaml --output_dir exp --resume true --ngpu 0 "
    "--dist_backend gloo --multiprocessing_distributed false "
    "--train_data_path_and_name_and_type data/train/wav.scp,speech,sound "
    "--train_data_path_and_name_and_type data/train/text,text,text "
    "--valid_data_path_and_name_and_type data/valid/wav.scp,speech,sound "
    "--valid_data_path_and_name_and_type data/valid/text,text,text"
)
# Each rank would date the name of the run by itself, so that there may be one folder or two.
SHEEPRL = (
    "-m sheeprl exp=ppo run_name=first fabric.devices=2 env.id=CartPole-v1 env.num_envs=2 env.sync_env=True "
    "env.capture_video=False algo.total_steps=1024 algo.rollout_steps=16 algo.update_epochs=2 algo.anneal_lr=True "
    "algo.per_rank_batch_size=16 checkpoint.every=256 metric.log_every=128 metric.disable_timer=True"
)
IN_SECOND_OF_THREE_EPOCHS = {"kill": 0.45, "sigterm": 0.6}


def on_two_ranks(requirements, words, *more, **options) -> Training:
    return Training(requirements, f"{TWO_RANKS} {words}", *more, **options, moves=True, crowded=False)


def with_lost_host(requirements, words, *more, **options) -> Training:
    return on_two_ranks(requirements, words, *more, **options, loses_host=True)


def crowded(requirements, words, *more, **options) -> Training:
    return Training(requirements, f"{TWO_RANKS} {words}", *more, **options, moves=True)


TRAININGS = {
    "energon": with_lost_host("megatron-energon==8.0.0", PROGRAMS / "with_energon.py", inputs.shards),
    "rfdetr": with_lost_host("rfdetr[train]==1.11.2 torch==2.6.0", PROGRAMS / "with_rfdetr.py", inputs.coco, "output"),
    # Under torchrun, its ranks race for a link. As a program, which "python3" makes it, it launches them itself.
    "anomalib": Training(
        "anomalib==2.9.0 torch==2.6.0",
        f"python3 {PROGRAMS}/with_anomalib.py",
        inputs.defects,
        moves=True,
        loses_host=True,
        crowded=False,
    ),
    "pyannote": with_lost_host(
        "pyannote.audio==4.2.0", PROGRAMS / "with_pyannote.py", inputs.meetings, "lightning_logs"
    ),
    "sheeprl": with_lost_host("sheeprl==0.8.4 torch==2.6.0", SHEEPRL, curves="logs"),
    "lerobot": crowded("lerobot[pusht]==0.4.4", LEROBOT, inputs.episodes),
    "espnet": crowded(
        "espnet==202511 torch==2.12.1 torchaudio==2.11.0 typeguard==4.4.4 matplotlib", ESPNET, inputs.speech, "exp"
    ),
    "flagembedding": crowded("FlagEmbedding==1.4.2", FLAG_EMBEDDING, inputs.retrieval, "out"),
    "darts": crowded("darts[torch]==0.48.1", PROGRAMS / "with_darts.py", curves="darts_logs"),
    "scvi": crowded("scvi-tools==1.4.2", PROGRAMS / "with_scvi.py"),
    "llamafactory": on_two_ranks("llamafactory==0.9.5", LLAMA_FACTORY, inputs.chat_model, "out"),
    "olmo": on_two_ranks("ai2-olmo-core==3.0.0", PROGRAMS / "with_olmo.py", inputs.tokens),
    "swift": on_two_ranks("ms-swift==4.6.0 torch==2.13.0", SWIFT, inputs.chat_model, "out"),
    "sbert": on_two_ranks("sentence-transformers[train]==6.3.0", PROGRAMS / "with_sbert.py", inputs.chat_model, "out"),
    "torchtune": Training(
        "torchtune==0.6.1 torchao==0.10.0 torchvision", TORCHTUNE, inputs.chat_model, "out", moves=True, crowded=False
    ),
    "neuralforecast": on_two_ranks("neuralforecast==3.3.0", PROGRAMS / "with_forecast.py", curves="lightning_logs"),
    "mace": on_two_ranks("mace-torch==0.3.17 torch==2.13.0", MACE, inputs.molecules),
    "monai": on_two_ranks("monai==1.6.2 pytorch-ignite torch==2.13.0", PROGRAMS / "with_monai.py", curves="out"),
    "chemprop": Training("chemprop==2.3.1", CHEMPROP, inputs.chains, "out", **IN_SECOND_OF_THREE_EPOCHS),
    "ultralytics": Training("ultralytics==8.4.190", YOLO, inputs.boxes),
    "open_clip": Training(OF_CLIP, f"python {CLIP}", inputs.images),
    "open_clip-2": Training(OF_CLIP, f"{TWO_RANKS} {CLIP}", inputs.images),
    "litgpt": Training("litgpt==0.5.13 transformers", LITGPT, inputs.language_model),
    "mmengine": Training("mmengine==0.10.7", f"python {PROGRAMS}/with_mmengine.py none"),
    "mmengine-2": Training("mmengine==0.10.7", f"{TWO_RANKS} {PROGRAMS}/with_mmengine.py pytorch"),
    "sb3-ppo": Training("stable-baselines3==2.9.2", f"python {PROGRAMS}/with_sb3.py PPO"),
    "sb3-sac": Training("stable-baselines3==2.9.2", f"python {PROGRAMS}/with_sb3.py SAC"),
    "composer": Training(OF_COMPOSER, f"python {PROGRAMS}/with_composer.py", curves="board"),
    "keras": Training("keras==3.16.0", f"python {PROGRAMS}/with_keras.py"),
    "fastai": Training("fastai==2.8.12", f"python {PROGRAMS}/with_fastai.py"),
    "ignite": Training("pytorch-ignite==0.5.5", f"python {PROGRAMS}/with_ignite.py"),
    "skorch": Training("skorch==1.4.0", f"python {PROGRAMS}/with_skorch.py"),
    "tabnet": Training("pytorch-tabnet==4.1.0 pandas", f"python {PROGRAMS}/with_tabnet.py"),
    "pykeen": Training("pykeen==1.11.1", f"python {PROGRAMS}/with_pykeen.py"),
    "diffusion": Training("denoising-diffusion-pytorch==2.3.4", f"python {PROGRAMS}/with_diffusion.py", inputs.images),
}
