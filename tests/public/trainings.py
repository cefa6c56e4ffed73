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

TRAININGS = {
    "ultralytics": Training("ultralytics==8.4.190", YOLO, inputs.images),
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
    "tabnet": Training("pytorch-tabnet==4.1.0", f"python {PROGRAMS}/with_tabnet.py"),
    "pykeen": Training("pykeen==1.11.1", f"python {PROGRAMS}/with_pykeen.py"),
    "diffusion": Training("denoising-diffusion-pytorch==2.3.4", f"python {PROGRAMS}/with_diffusion.py", inputs.images),
}
