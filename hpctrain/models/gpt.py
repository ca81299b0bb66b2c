"""A decoder-only transformer language model.

    x = token[input] + position;   x = x + attention(norm(x)), x = x + mlp(norm(x)) per layer
    logits = norm(x) · tokenᵀ      (the head is the token table itself)

Causal attention goes through `scaled_dot_product_attention`, which never forms the (context x
context) matrix on CPU or CUDA. Linear layers and norms have no bias, and the hidden layer of the
mlp is 4·d_model wide with GELU.

Source: A. Radford et al., "Language Models are Unsupervised Multitask Learners", 2019 (GPT-2):
pre-norm, learned positions, weights N(0, 0.02²), those that write into the residual stream scaled
by 1/√(2·n_layer). Deliberate differences: no biases; dropout on the embedding and on what each
branch adds, not on attention weights, because that would leave the flash path; GELU by its
definition, because on a CPU the tanh approximation costs five times as much.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError

if TYPE_CHECKING:
    from hpctrain.models.config import Gpt

_VOCAB_MULTIPLE = 64
"""The vocabulary is padded to a multiple of this; GPT-2's 50,257 rows make a slow matmul."""


def make_gpt(config: Gpt, spec: Spec) -> nn.Module:
    """Build the GPT model, which maps int64 tokens (B, T ≤ context) to (B, T, n_outputs)."""
    return GptModule(config, spec.input_shape[0], spec.n_outputs)


class _TransformerBlock(nn.Module):
    """Pre-norm transformer block: causal self-attention and an MLP, each with a residual."""

    def __init__(self, config: Gpt) -> None:
        super().__init__()
        d = config.d_model
        self.n_head = config.n_head
        self.norm1 = nn.LayerNorm(d, bias=False)
        self.qkv = nn.Linear(d, 3 * d, bias=False)
        self.attention_out = nn.Linear(d, d, bias=False)
        self.norm2 = nn.LayerNorm(d, bias=False)
        self.mlp_in = nn.Linear(d, 4 * d, bias=False)
        self.mlp_out = nn.Linear(4 * d, d, bias=False)
        self.dropout = nn.Dropout(config.dropout)

    def forward(self, x_BTD: Tensor) -> Tensor:
        b, t, d = x_BTD.shape
        qkv = self.qkv(self.norm1(x_BTD)).view(b, t, 3, self.n_head, d // self.n_head)
        query, key, value = qkv.permute(2, 0, 3, 1, 4)  # each (B, heads, T, D / heads)
        heads = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        joined = heads.transpose(1, 2).reshape(b, t, d)
        x_BTD = x_BTD + self.dropout(self.attention_out(joined))
        hidden = F.gelu(self.mlp_in(self.norm2(x_BTD)))
        out: Tensor = x_BTD + self.dropout(self.mlp_out(hidden))
        return out


class GptModule(nn.Module):
    """Decoder-only transformer with learned positions and an output layer tied to the embedding."""

    def __init__(self, config: Gpt, context: int, vocabulary: int) -> None:
        super().__init__()
        self.token = nn.Embedding(vocabulary, config.d_model)
        self.token.is_output_layer = True  # type: ignore[assignment]  # for top-k's defaults
        self.position = nn.Embedding(context, config.d_model)
        self.dropout = nn.Dropout(config.dropout)
        self.layers = nn.ModuleList(_TransformerBlock(config) for _ in range(config.n_layer))
        self.norm = nn.LayerNorm(config.d_model, bias=False)
        residual_std = 0.02 / math.sqrt(2 * config.n_layer)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                writes_residual = name.endswith(("attention_out.weight", "mlp_out.weight"))
                nn.init.normal_(parameter, std=residual_std if writes_residual else 0.02)

    def forward(self, tokens_BT: Tensor, head: Callable[..., Any] | None = None) -> Any:
        """Return the logits, or what `head` makes of the arguments of `compute_logits`."""
        length = tokens_BT.shape[1]
        context = self.position.num_embeddings
        if length > context:
            raise ConfigError(
                f'the sequence length is too large: model.kind = "gpt" was built for {context} '
                f"positions, the length of the first training item, but a batch has {length}; "
                "let data.collate pad all items to one length"
            )
        positions_T = torch.arange(length, device=tokens_BT.device)
        x_BTD = self.dropout(self.token(tokens_BT) + self.position(positions_T))
        for layer in self.layers:
            x_BTD = layer(x_BTD)
        return (head or compute_logits)(self.norm(x_BTD), self.token.weight)


def compute_logits(x_BTD: Tensor, token_VD: Tensor) -> Tensor:
    """Project hidden states onto the token embeddings to get the logits (B, T, V).

    On a GPU the embedding matrix is padded to a number of rows that suits the tensor cores.
    """
    n_tokens = len(token_VD)
    if not x_BTD.is_cuda or n_tokens % _VOCAB_MULTIPLE == 0:
        return F.linear(x_BTD, token_VD)
    extra_rows = _VOCAB_MULTIPLE - n_tokens % _VOCAB_MULTIPLE
    padded_VD = F.pad(token_VD, (0, 0, 0, extra_rows))
    return F.linear(x_BTD, padded_VD)[..., :n_tokens]
