"""Per-layer compilation and activation checkpointing, which must not change any result."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils.parametrizations import spectral_norm

from hpctrain.models.compile_and_recompute import (
    compile_layers,
    enable_activation_checkpoints,
    force_eager_mode,
    iter_model_blocks,
)

TORCHS = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up, self.down = nn.Linear(4, 8), nn.Linear(8, 4)

    def forward(self, x):
        return x + self.down(self.up(x).relu())


class Chain(nn.Module):
    """Calls the members of its list one by one."""

    def __init__(self, parts):
        super().__init__()
        self.parts = nn.ModuleList(parts)

    def forward(self, x):
        for part in self.parts:
            x = part(x).tanh()
        return x


@pytest.mark.parametrize(
    ("model", "expected"),
    [
        (Chain([Block(), Block()]), [Block, Block]),
        (nn.Sequential(Chain([Block(), Block()]), nn.Linear(4, 2)), [Block, Block]),
        (nn.TransformerEncoder(TORCHS, 2), [nn.TransformerEncoderLayer] * 2),
        (Chain([Chain([Block(), Block()]), Chain([Block(), Block()])]), [Chain, Chain]),
        (Chain([nn.Linear(4, 4), nn.Linear(4, 4)]), [Chain]),
        (
            nn.Sequential(nn.Sequential(nn.Linear(4, 4), nn.ReLU()), nn.Linear(4, 2)),
            [nn.Sequential],
        ),
        (nn.Sequential(spectral_norm(nn.Linear(4, 4)), nn.ReLU()), [nn.Sequential]),
    ],
    ids=["listed", "beside a head", "torch's", "lists of lists", "operations", "first", "norms"],
)
def test_layers_are_found_at_any_depth(model, expected):
    assert [type(layer) for layer in iter_model_blocks(model)] == expected


def test_activation_checkpointing_works_on_a_flat_list_of_layers():
    model = Chain([nn.Linear(8, 8) for _ in range(12)])
    saved = []
    for recompute in (False, True):
        if recompute:
            enable_activation_checkpoints(model)
        saved.append(0)
        with torch.autograd.graph.saved_tensors_hooks(
            lambda tensor: saved.append(saved.pop() + tensor.numel()) or tensor,
            lambda tensor: tensor,
        ):
            model(torch.randn(64, 8))
    assert saved[1] < saved[0] / 3


@pytest.mark.parametrize("momentum", [0.1, None])
def test_activation_checkpointing_changes_neither_buffers_nor_gradients(momentum):
    result = []
    for recompute in (False, True):
        torch.manual_seed(0)
        layer = nn.Sequential(
            spectral_norm(nn.Linear(5, 5)), nn.BatchNorm1d(5, momentum=momentum), nn.Dropout(0.2)
        )
        model = nn.Sequential(layer, nn.Linear(5, 2))
        if recompute:
            enable_activation_checkpoints(model)
        for _ in range(3):
            model(torch.randn(8, 5)).square().sum().backward()
        result.append([*model.state_dict().values(), *(p.grad for p in model.parameters())])
    assert all(map(torch.equal, *result))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # dynamo looks, and is not to say so
@pytest.mark.parametrize("make", [Block, lambda: nn.Sequential(Block(), nn.ReLU())])
@pytest.mark.skipif(not hasattr(torch.compiler, "set_stance"), reason="needs torch 2.6 or later")
def test_layers_are_compiled_for_fixed_shapes(make, monkeypatch):
    """Identical layers share their compiled code, and an eager pass compiles nothing."""
    variable, compile_it = [], torch.compile

    def backend(graph, inputs):
        variable.append(sum(isinstance(size, torch.SymInt) for size in inputs))
        return graph.forward

    monkeypatch.setattr(
        torch, "compile", lambda item, **how: compile_it(item, backend=backend, **how)
    )
    model = nn.Sequential(*(make() for _ in range(12)))
    compile_layers(model, fixed_shapes=True)
    with force_eager_mode():
        model(torch.ones(8, 4))
    assert not variable
    for batch in (32, 32, 17):
        model(torch.ones(batch, 4, requires_grad=True)).sum().backward()
    assert variable == [0, 0]


class Dropping(Block):
    """Takes a tensor or an object with one, and a keyword that `checkpoint` has too."""

    def forward(self, x, debug=1.0):
        return debug * nn.functional.dropout(super().forward(getattr(x, "features", x)))


@pytest.mark.parametrize(
    "call",
    [
        lambda block, x: block(x=x),
        lambda block, x: block(SimpleNamespace(features=x)),
        lambda block, x: block(x, debug=2.0),
    ],
    ids=["by keyword", "inside an object", "with a keyword of checkpoint"],
)
def test_a_recomputation_gets_the_same_arguments_and_the_generator_of_its_gpu(call, monkeypatch):
    """Torch restores the generators of the GPUs on which it finds positional tensors."""
    has_tensor = []

    def checkpoint(function, *args, **options):
        has_tensor.append(any(map(torch.is_tensor, args)))
        return torch.utils.checkpoint.checkpoint(function, *args, **options)

    monkeypatch.setattr("hpctrain.models.compile_and_recompute.checkpoint", checkpoint)
    gradients = []
    for recompute in (False, True):
        torch.manual_seed(0)
        block = Dropping()
        if recompute:
            enable_activation_checkpoints(block)
        call(block, torch.randn(8, 4)).square().sum().backward()
        gradients.append([p.grad for p in block.parameters()])
    assert has_tensor == [True]
    assert all(map(torch.equal, *gradients))


def test_a_keyword_input_that_changes_before_the_recomputation_is_an_error():
    block = Block()
    enable_activation_checkpoints(block)
    x = torch.randn(8, 4)
    loss = block(x=x).sum()
    x.add_(1)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")
def test_a_compiled_block_that_is_called_by_keyword_is_recomputed_in_one_graph():
    block = Block()
    x = torch.randn(8, 4)
    expected = torch.autograd.grad(block(x=x).sum(), list(block.parameters()))
    enable_activation_checkpoints(block)
    compiled = torch.compile(lambda x: block(x=x), backend="aot_eager", fullgraph=True)
    result = torch.autograd.grad(compiled(x).sum(), list(block.parameters()))
    torch.testing.assert_close(result, expected)


def make_nested_model():
    """Return a Gemma 3, whose language model has a configuration of its own."""
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
    sizes["num_attention_heads"] = 2
    text = sizes | {"vocab_size": 16, "num_key_value_heads": 2, "head_dim": 4}
    vision = sizes | {"image_size": 4, "patch_size": 2}
    config = transformers.Gemma3Config(
        text_config=text, vision_config=vision, mm_tokens_per_image=4
    )
    return transformers.Gemma3ForConditionalGeneration(config)


@pytest.mark.frameworks("transformers")
@pytest.mark.parametrize("kind", ["alone", "in a user's module", "with a custom loss"])
def test_a_recomputed_layer_does_not_append_to_a_key_value_cache(kind):
    tokens = torch.arange(3, 15).view(2, 6)
    mask = (tokens != 14).long()
    gradients = []
    for recompute in (False, True):
        torch.manual_seed(0)
        model = make_nested_model()
        if kind == "with a custom loss":
            model.per_sample_loss = None
        if recompute:
            is_wrapped = kind == "in a user's module"
            enable_activation_checkpoints(nn.ModuleDict({"a": model}) if is_wrapped else model)
        types = torch.zeros_like(tokens)
        model(tokens, attention_mask=mask, token_type_ids=types, labels=tokens).loss.backward()
        gradients.append([p.grad for p in model.parameters() if p.grad is not None])
    torch.testing.assert_close(*gradients)
