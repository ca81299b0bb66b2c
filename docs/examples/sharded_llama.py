"""Pretrain a Llama that is sharded within each node, with top-k, leaders and a growing batch.

FSDP2 sums the gradients inside a node, and top-k exchanges their shards through the slice leaders
of each group of nodes. The batch size grows with the gradient diversity. The script needs
`transformers`, and takes the bytes of any text file as tokens. Start one rank per GPU:

    mpirun -n 16 hpctrain run sharded_llama.py corpus.txt --layers 32 --width 4096
"""

import argparse
import math

import numpy as np
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, DistributedSampler
from transformers import LlamaConfig, LlamaForCausalLM

import hpctrain
from hpctrain.batch import Diversity
from hpctrain.exchange import Topk

HEAD_WIDTH = 64
WARMUP = 0.1  # a share of the run
HELD_OUT_WINDOWS = 16

parser = argparse.ArgumentParser()
parser.add_argument("text", help="a text file")
parser.add_argument("--layers", type=int, default=4)
parser.add_argument("--width", type=int, default=256, help=f"a multiple of {HEAD_WIDTH}")
parser.add_argument("--context", type=int, default=128)
parser.add_argument("--batch", type=int, default=4, help="the windows of one pass on one rank")
parser.add_argument("--lr", type=float, default=6e-4, help="for the initial batch")
args = parser.parse_args()


def warmup_then_cosine(batch: int) -> float:
    """Return the factor on the learning rate after this many batches of the loader."""
    progress = (batch + 1) / len(loader)
    return min(progress / WARMUP, (1 + math.cos(math.pi * progress)) / 2)


def compute_loss(windows: torch.Tensor) -> torch.Tensor:
    """Return the mean loss of predicting each next byte of (windows, context) bytes."""
    tokens = windows.to(device, torch.int64)
    return model(tokens, labels=tokens).loss


device = hpctrain.device()
mesh = hpctrain.node_mesh()
ranks, rank = hpctrain.size(), hpctrain.rank()

text = torch.from_numpy(np.memmap(args.text, np.uint8, mode="c"))
windows = text.unfold(0, args.context, args.context)
held_out, data = windows[:HELD_OUT_WINDOWS], windows[HELD_OUT_WINDOWS:]
loader = DataLoader(data, args.batch, sampler=DistributedSampler(data, ranks, rank))

torch.manual_seed(0)
config = LlamaConfig(
    vocab_size=256,
    hidden_size=args.width,
    intermediate_size=args.width * 43 // 16,  # as in Llama 2
    num_hidden_layers=args.layers,
    num_attention_heads=args.width // HEAD_WIDTH,
    max_position_embeddings=args.context,
    use_cache=False,
)
model = LlamaForCausalLM(config)  # `fully_shard` moves only this rank's shards to its GPU
policy = MixedPrecisionPolicy(torch.bfloat16 if device.type == "cuda" else None, torch.float32)
for layer in model.model.layers:
    fully_shard(layer, mesh=mesh, mp_policy=policy)
fully_shard(model, mesh=mesh, mp_policy=policy)

optimizer = torch.optim.AdamW(model.parameters(), args.lr, betas=(0.9, 0.95), fused=True)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_then_cosine)
with hpctrain.track(
    model,
    optimizer,
    loader=loader,
    scheduler=scheduler,
    exchange=Topk(),
    groups="auto",
    batch=Diversity(batch_max=8 * args.batch * ranks),
) as track:
    for _ in track.epochs(1):
        for batch in loader:
            loss = compute_loss(batch)
            loss.backward()
            track.record(loss=loss)
            if track.update_due():
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()

with torch.no_grad():  # all ranks of a node must call a sharded model together
    held_out_loss = compute_loss(held_out).item()
if rank == 0:
    print(f"held-out loss {held_out_loss:.3f}")
