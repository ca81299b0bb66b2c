"""Tiny models, tokenizers and tables for the data kind "text_table"."""

from __future__ import annotations

import json
from pathlib import Path

SENTENCES = [
    " ".join(["the king", "is", "my", "good", "old", "lord"][n % 3 : 2 + n % 5]) or "I"
    for n in range(48)
]
SPEAKERS = ["fool", "king", "queen"]
CHATML = (
    "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|start|>assistant\n{% endif %}"
)
_CLASSES = {"bert": "SequenceClassification", "gpt": "CausalLM", "t5": "Seq2SeqLM"}
JOBS = {
    "bert": {"inputs": "line", "targets": "speaker"},
    "gpt": {"prompt": "line", "answer": "reply"},
    "t5": {"prompt": "line", "answer": "reply"},
}


def make_tokenizer(template: str | None = None, **options):
    """Return a tokenizer with a token for each byte. `template` says where it puts <|end|>."""
    import tokenizers
    import transformers

    bytewise = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokens = ["<|pad|>", "<|start|>", "<|end|>", *sorted(bytewise.alphabet())]
    core = tokenizers.Tokenizer(tokenizers.models.BPE({t: n for n, t in enumerate(tokens)}, []))
    core.pre_tokenizer = bytewise
    core.decoder = tokenizers.decoders.ByteLevel()
    core.add_special_tokens(tokens[:3])
    if template:
        core.post_processor = tokenizers.processors.TemplateProcessing(
            template, f"{template} $B:1 <|end|>:1", [("<|start|>", 1), ("<|end|>", 2)]
        )
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="<|end|>", **options
    )


def save_models_and_table(folder: Path) -> Path:
    """Save bert (with a head of five outputs), gpt (without a pad token), t5 and lines.jsonl."""
    import torch
    import transformers as hf

    names = ["input_ids", "token_type_ids", "attention_mask"]
    make_tokenizer(
        "<|start|> $A <|end|>", pad_token="<|pad|>", model_input_names=names
    ).save_pretrained(folder / "bert")
    make_tokenizer().save_pretrained(folder / "gpt")
    make_tokenizer("$A <|end|>", pad_token="<|pad|>").save_pretrained(folder / "t5")
    common = {"vocab_size": 259, "hidden_size": 8, "num_attention_heads": 2, "num_hidden_layers": 1}
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        bert = hf.BertConfig(
            **common, intermediate_size=8, max_position_embeddings=64, num_labels=5
        )
        hf.BertForSequenceClassification(bert).save_pretrained(folder / "bert")
        gpt = hf.GPT2Config(**common, n_positions=96, bos_token_id=2, eos_token_id=2)
        hf.GPT2LMHeadModel(gpt).save_pretrained(folder / "gpt")
        sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
        t5 = hf.T5Config(vocab_size=259, **sizes, eos_token_id=2, decoder_start_token_id=0)
        hf.T5ForConditionalGeneration(t5).save_pretrained(folder / "t5")
    rows = [
        {"line": line, "speaker": SPEAKERS[n % 3], "reply": SENTENCES[-n], "price": 5000.5 + 90 * n}
        for n, line in enumerate(SENTENCES)
    ]
    write_jsonl(folder / "lines.jsonl", rows)
    return folder


def write_jsonl(path: Path | str, rows: list[dict]) -> None:
    Path(path).write_text("".join(f"{json.dumps(row)}\n" for row in rows))


def make_config(name: str, head: str = "", args: dict | None = None, **data) -> dict:
    """Return a configuration for one of the models. `data` replaces the keys of its usual job."""
    columns = {} if data.keys() & {"inputs", "prompt", "messages"} else JOBS[name]
    return {
        "data": {"kind": "text_table", "train": "lines.jsonl"} | columns | data,
        "model": {
            "kind": f"transformers:AutoModelFor{head or _CLASSES[name]}.from_pretrained",
            "args": {"pretrained_model_name_or_path": name} | (args or {}),
        },
        "optimizer": {"kind": "adamw"},
        "lr": {"base": 0.01, "schedule": "constant"},
        "batch": {"batch_global": 8, "micro_batch": 3},
        "train": {"steps": 6},
    }
