"""Tiny, randomly initialized Hugging Face models, saved in a folder."""

from __future__ import annotations

from pathlib import Path

WORDS = ["[UNK]", "the", "king", "and", "queen", "of", "to", "I", "you", "my", "lord", "is"]


def save_tiny_model(folder: Path) -> Path:
    """Save the model, which needs transformers. As in many models, the vocabulary is padded."""
    import tokenizers
    import torch
    import transformers

    vocabulary = {word: token for token, word in enumerate(WORDS)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    transformers.PreTrainedTokenizerFast(tokenizer_object=words).save_pretrained(folder)
    config = transformers.GPT2Config(
        vocab_size=16, n_positions=8, n_embd=8, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.GPT2LMHeadModel(config).to(torch.bfloat16).save_pretrained(folder)
    return folder


def save_tiny_resnet(folder: Path) -> Path:
    """Save a classifier with five classes and three batch normalization layers."""
    import torch
    import transformers

    config = transformers.ResNetConfig(
        embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic", num_labels=5
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        transformers.ResNetForImageClassification(config).save_pretrained(folder)
    return folder


def overrides_for(folder: Path) -> list[str]:
    """What makes the example for distilgpt2 use the tiny model."""
    return [
        f"data.tokenizer={folder}",
        f"model.args.pretrained_model_name_or_path={folder}",
        "data.context=8",
    ]
