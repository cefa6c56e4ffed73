"""Small random data sets and model configurations, so that no training downloads anything."""

import json
import subprocess
import zipfile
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


def boxes(data: Path) -> None:
    """The images, and a setting without which ultralytics writes to the git checkout that it is installed in."""
    images(data)
    from ultralytics import settings

    settings.update(runs_dir="runs")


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


def chat_model(data: Path) -> None:
    """A tiny Qwen2 in the format of transformers, with a token for each byte, and instructions."""
    import torch
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import Qwen2Config, Qwen2ForCausalLM, Qwen2Tokenizer

    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    vocabulary = {token: at for at, token in enumerate([*special, *sorted(ByteLevel.alphabet())])}
    write(data / "qwen/vocab.json", vocabulary)
    write(data / "qwen/merges.txt", "#version: 0.2\n")
    Qwen2Tokenizer(vocabulary, [], extra_special_tokens=special).save_pretrained(data / "qwen")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "vocab_size": len(vocabulary)}
    config = Qwen2Config(**sizes, num_attention_heads=2, num_key_value_heads=2, attention_dropout=0.1, eos_token_id=0)
    torch.manual_seed(0)
    Qwen2ForCausalLM(config).save_pretrained(data / "qwen")
    write(data / "tasks.json", [{"instruction": text, "input": "", "output": text[4:]} for text in sentences(96)])
    write(data / "dataset_info.json", {"tasks": {"file_name": "tasks.json"}})


def tokens(data: Path) -> None:
    np.random.default_rng(0).integers(0, 64, 3200, np.uint16).tofile(data / "tokens.npy")


def molecules(data: Path) -> None:
    """Distorted water molecules with random energies and forces, in the extended XYZ format."""
    chance, lines = np.random.default_rng(0), []
    for _ in range(80):
        lines += ["3", f"Properties=species:S:1:pos:R:3:REF_forces:R:3 REF_energy={chance.normal():.4f}"]
        for atom, row in zip("OHH", np.eye(3, 6) + chance.normal(0, 0.1, (3, 6)), strict=True):
            lines.append(" ".join([atom, *map(str, row)]))
    write(data / "water.xyz", "\n".join(lines) + "\n")


def chains(data: Path) -> None:
    """Chains of carbon, nitrogen and oxygen atoms as SMILES, each with a random property."""
    chance = np.random.default_rng(0)
    rows = [f"{''.join(chance.choice(list('CCNO'), 8))},{chance.normal():.4f}" for _ in range(200)]
    write(data / "chains.csv", "\n".join(["smiles,property", *rows]) + "\n")


def retrieval(data: Path) -> None:
    """A small BERT in the format of transformers, and queries with passages that do and don't answer them."""
    import torch
    from transformers import BertConfig, BertModel, BertTokenizer

    vocabulary = {token: at for at, token in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *WORDS])}
    BertTokenizer(vocabulary).save_pretrained(data / "bert")
    sizes = {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 2, "num_attention_heads": 2}
    torch.manual_seed(0)
    BertModel(BertConfig(vocab_size=len(vocabulary), **sizes)).save_pretrained(data / "bert")
    groups = np.reshape(sentences(96 * 7), (96, 7)).tolist()
    rows = [json.dumps({"query": texts[0], "pos": texts[1:3], "neg": texts[3:]}) for texts in groups]
    write(data / "queries.jsonl", "\n".join(rows))


def episodes(data: Path) -> None:
    """Random episodes of the PushT task in LeRobot's format."""
    from lerobot.datasets.lerobot_dataset import LeRobotDataset

    sizes = {"observation.state": 2, "observation.environment_state": 16, "action": 2}
    features = {name: {"dtype": "float32", "shape": (size,), "names": None} for name, size in sizes.items()}
    dataset = LeRobotDataset.create("local/pusht", 10, features, root=data / "pusht", use_videos=False)
    chance = np.random.default_rng(0)
    for _ in range(6):
        for _ in range(32):
            frame = {name: chance.uniform(0, 512, size).astype(np.float32) for name, size in sizes.items()}
            dataset.add_frame(frame | {"task": "push"})
        dataset.save_episode()
    dataset.finalize()


def speech(data: Path) -> None:
    """Noise with transcripts, in the layout of Kaldi, with the lengths that ESPnet's statistics would give."""
    import soundfile

    chance = np.random.default_rng(0)
    # At its import, ESPnet's text front end downloads these unless it finds the files.
    for name in ("taggers/averaged_perceptron_tagger_eng.zip", "corpora/cmudict.zip"):
        write(data / name, "")
        zipfile.ZipFile(data / name, "w").close()
    write(data / "tokens.txt", "\n".join(["<blank>", "<unk>", *WORDS, "<sos/eos>"]) + "\n")
    for part, texts in {"train": sentences(64), "valid": sentences(68)[64:]}.items():
        lengths = {f"{part}{number}": int(chance.integers(6000, 9000)) for number in range(len(texts))}
        write(data / part / "text", "".join(f"{name} {text}\n" for name, text in zip(lengths, texts, strict=True)))
        write(data / part / "wav.scp", "".join(f"{name} data/{part}/{name}.wav\n" for name in lengths))
        write(data / part / "shape", "".join(f"{name} {length}\n" for name, length in lengths.items()))
        for name, length in lengths.items():
            soundfile.write(data / part / f"{name}.wav", chance.uniform(-0.5, 0.5, length), 16000)


def shards(data: Path) -> None:
    """Images with captions as a WebDataset, which is prepared for Energon."""
    from webdataset import ShardWriter

    chance = np.random.default_rng(0)
    (data / "shards").mkdir(exist_ok=True)
    with ShardWriter(f"{data}/shards/%d.tar", maxcount=40) as writer:
        for number, caption in enumerate(sentences(200)):
            writer.write({"__key__": str(number), "png": chance.integers(0, 255, (8, 8, 3), np.uint8), "txt": caption})
    options = ["--non-interactive", "--num-workers=1", "--split-ratio=4,1,0", "--sample-type=CaptioningSample"]
    fields = json.dumps({"image": "png", "caption": "txt"})
    subprocess.run(["energon", "prepare", data / "shards", *options, "--field-map", fields], check=True)


def defects(data: Path) -> None:
    """The images, and the mask of a defect for each one in ``val/0``."""
    images(data)
    mask = Image.fromarray(np.pad(np.full((32, 32), 255, np.uint8), 16))
    (data / "images/masks").mkdir(exist_ok=True)
    for image in (data / "images/val/0").iterdir():
        mask.save(data / "images/masks" / image.name)


def coco(data: Path) -> None:
    """Images with one box each, as Roboflow exports them in the format of COCO."""
    chance = np.random.default_rng(0)
    for part, count in {"train": 48, "valid": 4}.items():
        files = [{"id": at, "file_name": f"{at}.jpg", "width": 64, "height": 64} for at in range(count)]
        box = {"bbox": [8, 8, 32, 40], "area": 1280, "iscrowd": 0}
        objects = [box | {"id": at, "image_id": at, "category_id": at % 2} for at in range(count)]
        classes = [{"id": at, "name": name, "supercategory": "things"} for at, name in enumerate(WORDS[:2])]
        folder = data / "coco" / part
        write(folder / "_annotations.coco.json", {"images": files, "annotations": objects, "categories": classes})
        for file in files:
            Image.fromarray(chance.integers(0, 255, (64, 64, 3), np.uint8)).save(folder / file["file_name"])


def meetings(data: Path) -> None:
    """Noise in which two speakers take turns, as a protocol of pyannote.database."""
    from scipy.io import wavfile

    chance = np.random.default_rng(0)
    protocol = {}
    for part, seconds in {"train": 12, "development": 4}.items():
        wavfile.write(data / f"{part}.wav", 16000, chance.integers(-9000, 9000, 16000 * seconds, np.int16))
        turns = [f"SPEAKER {part} 1 {at} 0.8 <NA> <NA> {WORDS[at % 2]} <NA> <NA>\n" for at in range(seconds)]
        write(data / f"{part}.rttm", "".join(turns))
        write(data / f"{part}.uem", f"{part} 1 0 {seconds}\n")
        write(data / f"{part}.lst", f"{part}\n")
        protocol[part] = {"uri": f"{part}.lst", "annotation": f"{part}.rttm", "annotated": f"{part}.uem"}
    protocols = {"Meetings": {"SpeakerDiarization": {"Noise": protocol | {"scope": "file"}}}}
    write(data / "database.yml", {"Databases": {"Meetings": "{uri}.wav"}, "Protocols": protocols})
