"""Small random data sets and model configurations, so that no training downloads anything."""

import json
from pathlib import Path

import numpy as np
from PIL import Image, ImageFont

WORDS = ["red", "green", "blue", "round", "flat", "box", "ball", "ring", "on", "under"]


def write(path: Path, content) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))


def sentences(count: int) -> list[str]:
    return [" ".join(row) for row in np.random.default_rng(0).choice(WORDS, (count, 5))]


def images(data: Path) -> None:
    """With classes as directories, with boxes for YOLO, and with captions for CLIP."""
    chance, rows = np.random.default_rng(0), ["filepath\ttitle"]
    for number, caption in enumerate(sentences(120)):
        name = f"{'val' if number < 8 else 'train' if number < 56 else 'more'}/{number % 2}/{number}"
        write(data / f"labels/{name}.txt", f"{number % 2} 0.5 0.5 {chance.uniform(0.3, 0.8):.2f} 0.5\n")
        write(image := data / f"images/{name}.png", "")
        Image.fromarray(chance.integers(0, 255, (64, 64, 3), np.uint8)).save(image)
        rows.append(f"data/images/{name}.png\t{caption}")
    write(data / "captions.csv", "\n".join(rows))
    write(data / "boxes.yaml", {"train": "images/train", "val": "images/val", "names": ["a", "b"]})
    vision = {"image_size": 32, "layers": 1, "width": 64, "patch_size": 16}
    text = {"context_length": 16, "vocab_size": 49408, "width": 8, "heads": 2, "layers": 1}
    write(data / "clip/open_clip_config.json", {"model_cfg": {"embed_dim": 8, "vision_cfg": vision, "text_cfg": text}})
    # ultralytics downloads this font unless it finds the file.
    (data / "Ultralytics").mkdir(exist_ok=True)
    (data / "Ultralytics/Arial.ttf").write_bytes(ImageFont.load_default().font_bytes)


def language_model(data: Path) -> None:
    """A tiny checkpoint of litgpt, and instructions."""
    import torch
    from litgpt import GPT, Config
    from litgpt.utils import save_config
    from tokenizers import Tokenizer, models, pre_tokenizers

    write(data / "gpt/tokenizer_config.json", {"eos_token": "</s>", "tokenizer_class": "words"})
    tokenizer = Tokenizer(models.WordLevel({word: at for at, word in enumerate(["?", "</s>", *WORDS])}, "?"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(data / "gpt/tokenizer.json"))
    config = Config("tiny", block_size=128, n_layer=2, n_embd=32, n_head=2, vocab_size=12, padded_vocab_size=12)
    save_config(config, data / "gpt")
    torch.manual_seed(0)
    torch.save(GPT(config).state_dict(), data / "gpt/lit_model.pth")
    write(data / "tasks.json", [{"instruction": text, "output": text[4:]} for text in sentences(48)])
