"""Creates tiny datasets and models under the names that the public scripts load."""

from __future__ import annotations

import json
import random
from pathlib import Path

import tokenizers
import torch
import transformers as hf
from PIL import Image

CONFIGS = {
    "default": {"train": "texts", "test": "texts"},
    "wikitext-2-raw-v1": {"train": "texts"},
    "mrpc": {"train": "pairs", "validation": "pairs"},
}
"""The configurations of the stand-in dataset, with the file of each split."""


def write_materials(folder: Path) -> None:
    """Write the stand-in datasets, tokenizers and models into a folder."""
    random.seed(0)
    torch.manual_seed(0)
    vocab = [a + b + c for a in "bdfg" for b in "aeiou" for c in "klm"]

    def text(count: int) -> str:
        return " ".join(random.choices(vocab, k=count))

    for name in ("data/MNIST/complete", "pets", "texts"):
        (folder / name).mkdir(parents=True)
    texts = [{"text": text(10)} for _ in range(512)]
    pairs = [
        {"sentence1": text(5), "sentence2": text(5), "idx": n, "label": n % 2} for n in range(512)
    ]
    for name, rows in (("texts", texts), ("pairs", pairs)):
        (folder / "texts" / f"{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))
    configs = [
        {
            "config_name": name,
            "data_files": [{"split": s, "path": f"{file}.jsonl"} for s, file in splits.items()],
        }
        for name, splits in CONFIGS.items()
    ]
    (folder / "texts/README.md").write_text(f"---\n{json.dumps({'configs': configs})}\n---\n")
    for name in ("nyu-mll/glue", "roneneldan/TinyStories"):
        (folder / name).parent.mkdir()
        (folder / name).symlink_to(folder / "texts")
    (folder / "input.txt").write_text(text(400))
    (folder / "data/wikitext-2.txt").write_text(text(35 * 4400))
    images = torch.randint(0, 256, (6280, 28, 28), dtype=torch.uint8)
    for name in ("training", "test"):
        torch.save((images, images[:, 0, 0] % 10), folder / f"data/MNIST/complete/{name}.pt")
    for n in range(1280):
        colour = (n % 4 * 60, n % 251, n % 97)
        Image.new("RGB", (8, 8), colour).save(folder / f"pets/breed{n % 4}_{n}.jpg")

    numbers = {word: n for n, word in enumerate(["[PAD]", "[UNK]", "[EOS]", *vocab])}
    rules = tokenizers.Tokenizer(tokenizers.models.WordLevel(numbers, unk_token="[UNK]"))
    rules.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = {"pad_token": "[PAD]", "eos_token": "[EOS]"}
    size = {"vocab_size": len(numbers), "hidden_size": 16, "intermediate_size": 32}
    size |= {"num_hidden_layers": 2, "num_attention_heads": 2, "max_position_embeddings": 64}
    wide = size | {"vocab_size": 4096, "hidden_size": 128, "intermediate_size": 256}
    for name, model in (
        ("bert-base-cased", hf.BertForSequenceClassification(hf.BertConfig(**size))),
        ("llama", hf.LlamaForCausalLM(hf.LlamaConfig(**size))),
        ("llama-wide", hf.LlamaForCausalLM(hf.LlamaConfig(**wide))),
    ):
        model.save_pretrained(folder / name)
        hf.PreTrainedTokenizerFast(tokenizer_object=rules, **special).save_pretrained(folder / name)
