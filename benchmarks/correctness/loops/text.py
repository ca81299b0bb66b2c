"""Example training loops for language models: LSTM, GPT, LoRA and mixture of experts."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn, optim
from torch.nn import functional as F
from torch.utils.data import DataLoader

VOCAB = 12


def make_tokens(count: int) -> Tensor:
    """Return (count,) tokens, each a function of the previous two, except one in five at random."""
    ids = [1, 2]
    for drawn in torch.randint(5 * VOCAB, (count - 2,)).tolist():
        ids.append(drawn % VOCAB if drawn < VOCAB else (ids[-1] + 2 * ids[-2]) % VOCAB)
    return torch.tensor(ids)


class RNNModel(nn.Module):
    def __init__(self, noise: float) -> None:
        super().__init__()
        self.drop, self.encoder = nn.Dropout(0.2 * noise), nn.Embedding(VOCAB, 12)
        self.rnn, self.decoder = nn.LSTM(12, 12), nn.Linear(12, VOCAB)

    def forward(self, ids: Tensor, hidden: Any) -> tuple[Tensor, Any]:
        output, hidden = self.rnn(self.drop(self.encoder(ids)), hidden)
        return self.decoder(self.drop(output)).flatten(0, 1), hidden


def word_language_model(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train an LSTM as in pytorch/examples, word_language_model: manual sharding and updates."""
    torch.manual_seed(1111)
    bptt, columns = 8, make_tokens(600).view(12, -1).t()
    columns = columns[:, hpctrain.rank() :: hpctrain.size()]
    train, val = columns[:41], columns[41:]
    model = RNNModel(noise)
    sync = hpctrain.attach(model)
    known = {"lr": 4.0, "best": math.inf}
    sync.track(known=known)
    for _ in sync.epochs(6):
        model.train()
        hidden = None
        for start in range(0, len(train) - 1, bptt):
            ids, targets = train[start : start + bptt], train[start + 1 : start + bptt + 1]
            if hidden is not None:
                hidden = tuple(state.detach() for state in hidden)
            model.zero_grad()
            output, hidden = model(ids, hidden)
            loss = F.cross_entropy(output, targets.flatten())
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.25)
            for parameter in model.parameters():
                parameter.data.add_(parameter.grad, alpha=-known["lr"])
            sync.record(loss=loss)
        model.eval()
        with torch.no_grad():
            val_loss = F.cross_entropy(model(val[:-1], None)[0], val[1:].flatten()).item()
        val_loss = sync.mean(val_loss)
        if val_loss < known["best"]:
            known["best"] = val_loss
        else:
            known["lr"] /= 4.0
    return [model]


class Block(nn.Module):
    """A transformer block: causal self-attention, followed by `inner` or an MLP."""

    def __init__(self, width: int, noise: float, inner: nn.Module | None = None) -> None:
        super().__init__()
        self.norm1, self.norm2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.inner = inner or nn.Sequential(
            nn.Linear(width, 2 * width), nn.GELU(), nn.Linear(2 * width, width)
        )
        self.drop = nn.Dropout(0.1 * noise)

    def forward(self, x: Tensor) -> Tensor:
        split = self.qkv(self.norm1(x)).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        attn = F.scaled_dot_product_attention(*split, is_causal=True)
        x = x + self.drop(self.out(attn.transpose(1, 2).flatten(2)))
        return x + self.drop(self.inner(self.norm2(x)))


class GPT(nn.Module):
    """A tiny GPT whose output layer is tied to the token embedding."""

    def __init__(self, noise: float, inner: nn.Module | None = None, width: int = 16) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(VOCAB, width), nn.Embedding(16, width)
        self.blocks = nn.Sequential(Block(width, noise), Block(width, noise, inner))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, VOCAB, bias=False)
        for table in (self.tokens, self.places):
            nn.init.normal_(table.weight, std=0.1)
        self.head.weight = self.tokens.weight

    def forward(self, ids: Tensor) -> Tensor:
        x = self.tokens(ids) + self.places(torch.arange(ids.shape[1]))
        return self.head(self.norm(self.blocks(x)))


def nanogpt(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train as in karpathy/nanoGPT, which fetches the next batch while the device computes."""
    torch.manual_seed(1337)
    data, block_size, batch_size = make_tokens(500), 12, 12
    model = GPT(noise)
    decay = [p for p in model.parameters() if p.dim() >= 2]
    rest = [p for p in model.parameters() if p.dim() < 2]
    groups = [{"params": decay, "weight_decay": 0.1}, {"params": rest, "weight_decay": 0.0}]
    optimizer = optim.AdamW(groups, lr=1e-2, betas=(0.9, 0.95))

    def get_batch() -> tuple[Tensor, Tensor]:
        places = torch.randperm(len(data) - block_size)[:batch_size]
        places = places[hpctrain.rank() :: hpctrain.size()]
        windows = data.unfold(0, block_size + 1, 1)[places]
        return windows[:, :-1], windows[:, 1:]

    sync = hpctrain.attach(model, optimizer)
    ahead = {"batch": get_batch()}
    sync.track(ahead=ahead)
    for step in sync.steps(26):
        warm = min(1.0, (step + 1) / 5)
        for group in optimizer.param_groups:
            group["lr"] = 1e-2 * warm * 0.5 * (1 + math.cos(math.pi * step / 26))
        for _ in range(2):
            x, y = ahead["batch"]
            loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten()) / 2
            ahead["batch"] = get_batch()
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        sync.record(loss=2 * loss)
    return [model]


def pad_collate(samples: list[Tensor]) -> tuple[Tensor, Tensor]:
    """Pad sequences into a batch of tokens and labels; padding has the label -100."""
    ids = nn.utils.rnn.pad_sequence(samples, batch_first=True)
    labels = nn.utils.rnn.pad_sequence(samples, batch_first=True, padding_value=-100)
    return ids, labels


def padded_gpt2(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Fine-tune like Hugging Face's GPT-2 on padded texts, with a loss averaged over tokens."""
    torch.manual_seed(42)
    lengths = torch.randint(3, 14, (70,)).tolist()
    texts = list(make_tokens(sum(lengths)).split(lengths))
    loader = DataLoader(texts, batch_size=16, shuffle=True, collate_fn=pad_collate)
    model = GPT(noise)
    optimizer = optim.AdamW(model.parameters(), lr=1e-2)
    schedule = optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, total_iters=30)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader, schedule=schedule)
    for _ in sync.epochs(6):
        for ids, labels in loader:
            logits, labels = model(ids)[:, :-1], labels[:, 1:]
            loss = F.cross_entropy(logits.flatten(0, 1), labels.flatten())
            sync.backward(loss, samples=int((labels != -100).sum()))
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            sync.record(loss=loss)
    return [model]


class LoRA(nn.Module):
    """A frozen linear layer plus a trainable low-rank update."""

    def __init__(self, layer: nn.Linear, noise: float, rank: int = 2) -> None:
        super().__init__()
        self.layer, self.drop = layer, nn.Dropout(0.1 * noise)
        self.down = nn.Linear(layer.in_features, rank, bias=False)
        self.up = nn.Linear(rank, layer.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x) + 2.0 * self.up(self.down(self.drop(x)))


def lora(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train LoRA adapters in a frozen model, as with huggingface/peft."""
    torch.manual_seed(0)
    windows = make_tokens(600).unfold(0, 9, 8)[:70]
    loader = DataLoader(windows, batch_size=16, shuffle=True)
    model = GPT(noise)
    model.requires_grad_(False)
    for block in model.blocks:
        block.qkv, block.out = LoRA(block.qkv, noise), LoRA(block.out, noise)
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = optim.AdamW(trained, lr=2e-2)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader)
    for _ in sync.epochs(6):
        for ids in loader:
            loss = F.cross_entropy(model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            sync.record(loss=loss)
    return [model]


class Experts(nn.Module):
    """A mixture-of-experts layer that routes each token to one of three linear experts."""

    def __init__(self, width: int = 16) -> None:
        super().__init__()
        self.router = nn.Linear(width, 3)
        self.experts = nn.ModuleList(nn.Linear(width, width) for _ in range(3))

    def forward(self, x: Tensor) -> Tensor:
        logits = self.router(x)
        self.z_loss = logits.logsumexp(2).square().mean()
        weight, chosen = logits.softmax(2).max(2)
        output = torch.zeros_like(x)
        for number, expert in enumerate(self.experts):
            if (mask := chosen == number).any():
                output[mask] = F.gelu(expert(x[mask])) * weight[mask][:, None]
        return output


def mixture_of_experts(hpctrain: Any, noise: float) -> list[nn.Module]:
    """Train a transformer with experts that have a separate optimizer."""
    torch.manual_seed(0)
    windows = make_tokens(600).unfold(0, 9, 8)[:70]
    loader = DataLoader(windows, batch_size=16, shuffle=True)
    layer = Experts()
    model = GPT(noise, layer)
    inside = {id(p) for p in layer.experts.parameters()}
    optimizer = optim.AdamW([p for p in model.parameters() if id(p) not in inside], lr=1e-2)
    of_experts = optim.SGD(layer.experts.parameters(), lr=0.2, momentum=0.9)
    loader = hpctrain.share(loader)
    sync = hpctrain.attach(model, optimizer)
    sync.track(loader=loader, of_experts=of_experts)
    for _ in sync.epochs(6):
        for ids in loader:
            loss = F.cross_entropy(model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())
            optimizer.zero_grad()
            of_experts.zero_grad()
            (loss + 1e-3 * layer.z_loss).backward()
            optimizer.step()
            of_experts.step()
            sync.record(loss=loss)
    return [model]
