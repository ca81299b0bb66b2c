"""The shipped examples with made-up data and random weights, so that they need no network.

A model has the shape of the one that its example names, and its tokenizer has one token per word.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.gpu.bench import ROOT, Tree
from hpctrain.config.toml_read import tomllib

_SPECIAL_TOKENS = ["<pad>", "<end>", "<unknown>"]
_PHOTO_BATCH = 128
"""The example's 32 images would leave a large GPU waiting for the host."""
_PHOTO_BATCHES = 16


@dataclass(frozen=True)
class Size:
    """How much of an example is built."""

    steps: int
    one_layer: bool = False
    """Keep one layer, and the same share of the vocabulary, so that the proportions stay."""
    tiny: bool = False
    """Also make the layer narrow and the samples small."""

    def shrink(self, layers: int, width: int, vocabulary: int) -> tuple[int, int, int]:
        if self.tiny:
            return 1, 36, 64
        return (1, width, vocabulary // layers) if self.one_layer else (layers, width, vocabulary)


def write_example(name: str, folder: Path, size: Size) -> Tree:
    """Write the model and the data of configs/NAME.toml, and return its configuration for them."""
    tree = tomllib.loads((ROOT / "configs" / f"{name}.toml").read_text())
    tree["model"]["args"]["pretrained_model_name_or_path"] = str(folder / "model")
    torch.manual_seed(0)
    EXAMPLES[name](tree, folder, size).save_pretrained(folder / "model")
    return tree | {
        "train": {"steps": size.steps},
        "evaluate": {"every_epochs": 0, "batch": 2},
        "checkpoint": {"at_end": False},
        "record": {"progress": "none"},
    }


def _write_tokenizer(folder: Path, vocabulary: int) -> Callable[[int], str]:
    """Save a tokenizer, and return a function that draws a text with a given number of tokens."""
    import tokenizers
    import transformers

    words = [f"w{number}" for number in range(vocabulary - len(_SPECIAL_TOKENS))]
    ids = {word: number for number, word in enumerate(_SPECIAL_TOKENS + words)}
    core = tokenizers.Tokenizer(tokenizers.models.WordLevel(ids, "<unknown>"))
    core.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, pad_token="<pad>", eos_token="<end>", unk_token="<unknown>"
    )
    tokenizer.save_pretrained(folder / "model")
    random = np.random.default_rng(0)
    return lambda length: " ".join(words[n] for n in random.integers(len(words), size=length))


def _write_table(tree: Tree, folder: Path, size: Size, make_row: Callable[[int], Tree]) -> None:
    batch = tree["batch"]["batch_global"]
    for split, count in ("train", batch * size.steps), ("test", 2):
        file = folder / f"{split}.jsonl"
        file.write_text("".join(f"{json.dumps(make_row(number))}\n" for number in range(count)))
        tree["data"][split] = str(file)


def _write_instructions(tree: Tree, folder: Path, size: Size) -> Any:
    """Write prompts and answers of up to 640 tokens, and return a SmolLM2-135M."""
    import transformers

    layers, width, vocabulary = size.shrink(30, 576, 49_152)
    draw = _write_tokenizer(folder, vocabulary)
    unit = 2 if size.tiny else 128

    def make_row(number: int) -> Tree:
        return {"question": draw(unit), "reply": draw(unit * (3 if number % 4 == 0 else 4))}

    _write_table(tree, folder, size, make_row)
    config = transformers.LlamaConfig(
        vocab_size=vocabulary,
        hidden_size=width,
        intermediate_size=8 * width // 3,
        num_hidden_layers=layers,
        num_attention_heads=9,
        num_key_value_heads=3,
        tie_word_embeddings=True,
        eos_token_id=1,
    )
    return transformers.LlamaForCausalLM(config).bfloat16()


def _write_reviews(tree: Tree, folder: Path, size: Size) -> Any:
    """Write labeled texts of up to 128 tokens, and return an all-MiniLM-L6-v2."""
    import transformers

    layers, width, vocabulary = size.shrink(6, 384, 30_522)
    draw = _write_tokenizer(folder, vocabulary)
    unit = 2 if size.tiny else 64

    def make_row(number: int) -> Tree:
        return {"review": draw(unit * (1 + number % 2)), "sentiment": ("bad", "good")[number % 2]}

    _write_table(tree, folder, size, make_row)
    config = transformers.BertConfig(
        vocab_size=vocabulary,
        hidden_size=width,
        intermediate_size=4 * width,
        num_hidden_layers=layers,
    )
    return transformers.BertForSequenceClassification(config)


def _write_text(tree: Tree, folder: Path, size: Size) -> Any:
    """Write one long text, and return a distilgpt2."""
    import transformers

    layers, width, vocabulary = size.shrink(6, 768, 50_257)
    draw = _write_tokenizer(folder, vocabulary)
    data = tree["data"]
    data |= {"train": str(folder / "text.txt"), "tokenizer": str(folder / "model")}
    if size.tiny:
        data["context"] = 8
    n_tokens = 2 * size.steps * tree["batch"]["batch_global"] * data["context"]
    Path(data["train"]).write_text(draw(n_tokens))
    config = transformers.GPT2Config(
        vocab_size=vocabulary, n_embd=width, n_layer=layers, bos_token_id=1, eos_token_id=1
    )
    return transformers.GPT2LMHeadModel(config)


def _write_photos(tree: Tree, folder: Path, size: Size) -> Any:
    """Write JPEG files of 500 x 375 pixels in two classes, and return a ResNet-50."""
    import transformers
    from PIL import Image

    batch = 2 if size.tiny else _PHOTO_BATCH
    pixels = np.random.default_rng(0).integers(256, size=(24, 32, 3), dtype=np.uint8)
    Image.fromarray(pixels).resize((500, 375)).save(folder / "photo.jpg", quality=90)
    for split, count in ("train", _PHOTO_BATCHES * batch), ("test", 2):
        for number in range(count):
            file = folder / split / str(number % 2) / f"{number}.jpg"
            file.parent.mkdir(parents=True, exist_ok=True)
            os.link(folder / "photo.jpg", file)
        tree["data"][split] = str(folder / split)
    tree["batch"]["batch_global"] = batch
    shape: Tree = {}
    if size.tiny:
        tree["data"] |= {"side": 32, "workers": 0}
        shape = {"depths": [1], "hidden_sizes": [8], "embedding_size": 8}
    return transformers.ResNetForImageClassification(transformers.ResNetConfig(**shape))


TEXT_EXAMPLES = {
    "instruction-tuning": _write_instructions,
    "text-classification": _write_reviews,
    "shakespeare-distilgpt2": _write_text,
}
EXAMPLES = {"image-folder-resnet50": _write_photos, **TEXT_EXAMPLES}
