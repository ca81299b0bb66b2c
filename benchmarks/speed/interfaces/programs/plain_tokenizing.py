"""Tokenize a corpus without hpctrain, 1,000 documents at a time."""

import json
from itertools import chain, islice

import numpy as np
from transformers import AutoTokenizer

tokenizer = AutoTokenizer.from_pretrained("bpe")
parts = []
with open("corpus.jsonl") as corpus:
    while lines := list(islice(corpus, 1000)):
        texts = [json.loads(line)["text"] + tokenizer.eos_token for line in lines]
        ids = tokenizer(texts, return_attention_mask=False)["input_ids"]
        parts.append(np.fromiter(chain.from_iterable(ids), np.uint16))
np.save("plain.npy", np.concatenate(parts))
