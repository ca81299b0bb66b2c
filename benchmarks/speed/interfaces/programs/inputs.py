"""Write the random input of the kind that the argument names."""

import json
import string
import struct
import sys
from pathlib import Path

import numpy as np

SIZE = int(Path("size").read_text())
random = np.random.default_rng(0)


def table():
    """Write 30 columns of numbers, a category, an id and a label."""
    import pandas

    frame = pandas.DataFrame(random.normal(size=(SIZE, 30)).round(3)).add_prefix("x")
    frame["region"] = random.choice(["north", "east", "south", "west"], SIZE)
    frame["id"] = [f"c{row:07}" for row in range(SIZE)]
    frame["label"] = np.array(["low", "middle", "high"])[np.digitize(frame["x0"], [-0.5, 0.5])]
    frame.to_csv("table.csv", index=False)


def arrays():
    """Write fields of 16 by 16 points, and four targets for each."""
    np.save("x.npy", random.standard_normal((SIZE, 1, 16, 16), np.float32))
    np.save("y.npy", random.standard_normal((SIZE, 4), np.float32))


def images():
    """Write JPEG files into three folders."""
    from PIL import Image

    for number in range(SIZE):
        path = Path("photos", str(number % 3), f"{number}.jpg")
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(random.integers(256, size=(60, 80, 3), dtype=np.uint8)).save(path)


def idx():
    """Write the four files of MNIST's layout."""
    for split, count in (("train", SIZE), ("t10k", SIZE // 5)):
        pixels = random.integers(256, size=count * 784, dtype=np.uint8).tobytes()
        labels = random.integers(10, size=count, dtype=np.uint8).tobytes()
        Path(f"{split}-images-idx3-ubyte").write_bytes(
            struct.pack(">4I", 2051, count, 28, 28) + pixels
        )
        Path(f"{split}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, count) + labels)


def libsvm():
    """Write rows in which a tenth of 100 features are set."""
    from sklearn.datasets import dump_svmlight_file

    features_ND = (random.random((SIZE, 100)) < 0.1).astype(int)
    dump_svmlight_file(features_ND, features_ND[:, 0], "rows.svm", zero_based=False)


def text():
    """Write random letters."""
    Path("text.txt").write_bytes(random.integers(97, 123, SIZE, np.uint8).tobytes())


def text_table():
    """Write labeled sentences of up to 30 letters, and a tiny BERT that knows these."""
    import pandas
    from transformers import BertConfig, BertForSequenceClassification, BertTokenizer

    letters = list(string.ascii_lowercase)
    texts = [" ".join(random.choice(letters, length)) for length in random.integers(5, 30, SIZE)]
    frame = pandas.DataFrame({"text": texts, "label": random.integers(2, size=SIZE)})
    frame.to_csv("texts.csv", index=False)
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *letters]
    BertTokenizer({token: number for number, token in enumerate(tokens)}).save_pretrained("bert")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 1}
    config = BertConfig(vocab_size=len(tokens), num_hidden_layers=1, **sizes)
    BertForSequenceClassification(config).save_pretrained("bert")


def corpus():
    """Write documents of 400 random words, and a byte-level BPE tokenizer that has learned some."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import PreTrainedTokenizerFast

    letters = list(string.ascii_lowercase)
    words = np.array(["".join(random.choice(letters, n)) for n in random.integers(2, 9, 5000)])
    texts = [" ".join(random.choice(words, 400)) for _ in range(SIZE)]
    Path("corpus.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    bpe = ByteLevelBPETokenizer()
    bpe.train_from_iterator(texts[:100], 8000, show_progress=False, special_tokens=["<end>"])
    bpe.save("bpe.json")
    PreTrainedTokenizerFast(tokenizer_file="bpe.json", eos_token="<end>").save_pretrained("bpe")


def function():
    """Write nothing, because models.py makes this dataset."""


def large():
    """Write the checkpoint of a plain script, with AdamW's moments."""
    import models
    import torch

    model = models.large()
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 1000)).sum().backward()
    optimizer.step()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "state.pt")


if __name__ == "__main__":
    globals()[sys.argv[1]]()
