"""Use a trained model without hpctrain:  plain_use.py evaluate|predict|export"""

import sys

import models
import plain_training
import torch


def _load_model():
    model = models.table()
    model.load_state_dict(torch.load("model.pt"))
    return model.eval()


def evaluate():
    """Print the loss on a fifth of the table."""
    count, read, held_out = plain_training.table()
    rows = torch.randperm(count)[: round(held_out * count)]
    print(plain_training.compute_loss(_load_model(), *read(rows)))


def predict():
    """Write each row's id, class and probability."""
    import pandas

    frame = pandas.read_csv("table.csv")
    model = _load_model()
    outputs = torch.cat([model(part) for part in plain_training.encode_table(frame).split(4096)])
    probabilities, classes = outputs.softmax(1).max(1)
    labels = pandas.Categorical.from_codes(classes.numpy(), ["high", "low", "middle"])
    columns = {"id": frame["id"], "label": labels, "probability": probabilities.numpy()}
    pandas.DataFrame(columns).to_csv("plain.csv", index=False)


def export():
    """Write the weights of a checkpoint as a safetensors file."""
    from safetensors.torch import save_file

    save_file(torch.load("state.pt", mmap=True)["model"], "plain.safetensors")


if __name__ == "__main__":
    with torch.no_grad():
        globals()[sys.argv[1]]()
