"""Measure how the time to tokenize one conversation grows with its turns.

    python -m benchmarks.speed.conversations

Each answer has the key "weight", so its place is found by rendering parts of the conversation.
No token is cut. The time is the shortest of five.
"""

from __future__ import annotations

import json
import timeit
from functools import partial
from pathlib import Path

import pandas as pd
import transformers

from hpctrain.data.config import TextTable
from hpctrain.data.text_table.encoder import TextEncoder
from hpctrain.data.text_table.text_format import NO_LIMIT, TextFormat

EXCHANGE = [
    {"role": "user", "content": "Who wrote Emma, and when was it published?"},
    {"role": "assistant", "content": "Jane Austen wrote it. It appeared in 1815.", "weight": 1},
]


def main() -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    config = TextTable(train="", messages="chat")
    encoder = TextEncoder(config, tokenizer, TextFormat("chat", NO_LIMIT, 0))
    for n_turns in 100, 1_000, 10_000:
        frame = pd.DataFrame({"chat": [json.dumps(EXCHANGE * (n_turns // 2))]})
        encode = partial(encoder.encode, Path(), frame)
        time_s = min(timeit.repeat(encode, number=1, repeat=5))
        print(f"{n_turns:,} turns: {len(encode()[0].tokens_T):,} tokens in {time_s:.3f} s")


if __name__ == "__main__":
    main()
