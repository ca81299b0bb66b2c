"""Per-sample losses against plain torch."""

from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from functorch.compile import make_boxed_func, min_cut_rematerialization_partition
from torch import Tensor, nn
from torch._dynamo.backends.common import aot_autograd
from torch._inductor.decomposition import select_decomp_table
from torch.utils._python_dispatch import TorchDispatchMode

from hpctrain.data.loading.nested_batch import NestedBatch
from hpctrain.data.spec import Spec
from hpctrain.errors import ConfigError
from hpctrain.models.loss import (
    LowMemoryCrossEntropy,
    language_model_loss,
    masked_cross_entropy_sum,
    per_sample_loss,
    validation_loss,
)
from tests.support.fake_gpu import one_gpu


class Constant(nn.Module):
    """Returns given outputs, and has a parameter of the wanted dtype."""

    def __init__(self, outputs, dtype=torch.float64):
        super().__init__()
        self.zero = nn.Parameter(torch.zeros(1, dtype=dtype))
        self.outputs = outputs
        self.last_inputs = None

    def forward(self, inputs):
        self.last_inputs = inputs
        return self.outputs + self.zero.to(self.outputs.dtype)


def test_classification_uses_softmax_cross_entropy():
    spec = Spec("classification", (2,), "float32", 5)
    outputs, targets = torch.randn(7, 5, dtype=torch.float64), torch.randint(5, (7,))
    loss_B, correct_B = per_sample_loss(Constant(outputs), spec, torch.ones(7, 2), targets)
    torch.testing.assert_close(loss_B, -outputs.log_softmax(1)[range(7), targets])
    assert correct_B.tolist() == (outputs.argmax(1) == targets).double().tolist()


def test_one_logit_gives_the_same_binary_loss_as_two():
    spec = Spec("classification", (2,), "float32", 2)
    logit, targets = torch.randn(9, 1, dtype=torch.float64), torch.randint(2, (9,))
    single = per_sample_loss(Constant(logit), spec, torch.ones(9, 2), targets)
    both = torch.cat([torch.zeros_like(logit), logit], 1)
    two = per_sample_loss(Constant(both), spec, torch.ones(9, 2), targets)
    torch.testing.assert_close(single, two)
    assert 0 < single[1].sum() < 9


def test_the_language_loss_is_the_mean_over_the_tokens():
    spec = Spec("language", (6,), "int64", 11)
    outputs, targets = torch.randn(3, 6, 11, dtype=torch.float64), torch.randint(11, (3, 6))
    loss_B, correct_B = per_sample_loss(Constant(outputs), spec, targets, targets)
    for b in range(3):
        torch.testing.assert_close(loss_B[b], F.cross_entropy(outputs[b], targets[b]))
        hits = (outputs[b].argmax(-1) == targets[b]).double().mean()
        torch.testing.assert_close(correct_B[b], hits)


@pytest.mark.parametrize("n_outputs", [1, 4])
def test_the_regression_loss_is_half_the_squared_distance(n_outputs):
    spec = Spec("regression", (2,), "float32", n_outputs)
    outputs, targets = torch.randn(5, n_outputs, dtype=torch.float64), torch.randn(5, n_outputs)
    loss_B, correct_B = per_sample_loss(Constant(outputs), spec, torch.ones(5, 2), targets)
    torch.testing.assert_close(loss_B, 0.5 * (outputs - targets).norm(dim=1) ** 2)
    assert loss_B.dtype == torch.float64
    assert correct_B.isnan().all()
    if n_outputs == 1:
        flat = per_sample_loss(Constant(outputs), spec, torch.ones(5, 2), targets[:, 0])
        assert torch.equal(flat[0], loss_B)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_loss_has_the_parameter_dtype_even_for_bfloat16_outputs(dtype):
    spec = Spec("classification", (2,), "float32", 3)
    module = Constant(torch.randn(4, 3, dtype=torch.bfloat16), dtype)
    losses = per_sample_loss(module, spec, torch.ones(4, 2), torch.zeros(4, dtype=torch.long))
    assert [part.dtype for part in losses] == [dtype, dtype]
    assert module.last_inputs.dtype == dtype
    losses[0].sum().backward()
    assert module.zero.grad is not None
    assert not losses[1].requires_grad


def test_no_samples_give_no_losses():
    """A rank may get an empty share of a step."""
    spec = Spec("classification", (2,), "float32", 3)
    linear = nn.Linear(2, 3)
    loss_B, correct_B = per_sample_loss(
        linear, spec, torch.empty(0, 2), torch.empty(0, dtype=torch.long)
    )
    assert loss_B.shape == correct_B.shape == (0,)
    loss_B.sum().backward()
    assert linear.weight.grad.abs().sum() == 0


class CustomLoss(nn.Linear):
    """Has its own loss; `answer` picks what it returns."""

    answer = "loss"

    def per_sample_loss(self, inputs, targets):
        loss_B = self(inputs).abs().sum(1) + targets
        return {
            "loss": loss_B,
            "pair": (loss_B, torch.ones(len(loss_B), requires_grad=True)),
            "mean": loss_B.mean(),
        }[self.answer]


def test_a_custom_per_sample_loss_is_used():
    spec = Spec("regression", (2,), "float32", 3)
    model, x, y = CustomLoss(2, 3), torch.randn(4, 2), torch.randn(4)
    loss_B, correct_B = per_sample_loss(model, spec, x, y)
    torch.testing.assert_close(loss_B, model(x).abs().sum(1) + y)
    assert correct_B.isnan().all()
    model.answer = "pair"
    assert per_sample_loss(model, spec, x, y)[1].tolist() == [1.0] * 4
    model.answer = "mean"
    with pytest.raises(ConfigError, match="one value per sample"):
        per_sample_loss(model, spec, x, y)


@pytest.mark.parametrize(
    ("task", "outputs", "targets"),
    [
        ("classification", torch.zeros(4, 1), torch.zeros(4, dtype=torch.long)),
        ("classification", torch.zeros(4), torch.zeros(4, dtype=torch.long)),
        ("language", torch.zeros(4, 3), torch.zeros(4, 2, dtype=torch.long)),
        ("regression", torch.zeros(4, 1), torch.zeros(4, 3)),
    ],
)
def test_outputs_of_the_wrong_shape_are_refused(task, outputs, targets):
    spec = Spec(task, (2,), "float32", 3)
    with pytest.raises(ConfigError, match="shape"):
        per_sample_loss(Constant(outputs), spec, torch.ones(4, 2), targets)


class Clock(nn.Linear):
    def per_sample_loss(self, batch):
        return self(batch["x"])[:, 0] + (batch["time"] - batch["time"][0])


def test_float64_timestamps_in_a_dictionary_keep_their_precision():
    seconds = 1.7e9 + torch.arange(3, dtype=torch.float64)
    batch = NestedBatch({"x": torch.zeros(3, 1, dtype=torch.float16), "time": seconds}, 3)
    model, spec = Clock(1, 1, bias=False), Spec("own", (), "float32", 0)
    assert per_sample_loss(model, spec, batch, NestedBatch(None, 3))[0].tolist() == [0, 1, 2]


class Slope(nn.Linear):
    """Learns the derivative of its output, as physics-informed networks do."""

    def per_sample_loss(self, inputs, targets):
        inputs = inputs.requires_grad_()
        (slope,) = torch.autograd.grad(self(inputs).sum(), inputs, create_graph=True)
        return (slope - targets).square()[:, 0]


def test_a_loss_that_calls_autograd_works_in_validation():
    model, spec = Slope(1, 1), Spec("regression", (1,), "float32", 1)
    loss_B, _ = validation_loss(model, spec, torch.ones(3, 1), torch.zeros(3, 1))
    torch.testing.assert_close(loss_B, model.weight.detach()[0].square().expand(3))
    assert not loss_B.requires_grad
    loss_B, _ = validation_loss(nn.Linear(1, 1), spec, torch.ones(3, 1), torch.zeros(3, 1))
    assert not loss_B.requires_grad


class Written(TorchDispatchMode):
    """Counts results as large as the logits."""

    def __init__(self, size):
        super().__init__()
        self.size, self.count = size, 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        new = isinstance(result, Tensor) and not function.is_view
        writes = not function._schema.name.endswith(("_", "empty_like"))
        self.count += new and result.numel() == self.size and writes
        return result


@pytest.mark.parametrize("counts", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_token_loss_is_the_same_on_gpu_and_cpu(dtype, counts, monkeypatch):
    spec = replace(Spec("language", (6,), "int64", 50), ignore_index=3 if counts else None)
    source, targets = 4 * torch.randn(4, 6, 50), torch.randint(50, (4, 6))
    targets[0, 0] = 3
    source[1, 1, targets[1, 1]] = -300.0  # of a probability that float32 does not know
    results = []
    for device in ("cpu", "cuda"):
        with one_gpu(monkeypatch):
            model = Constant(source.to(dtype), torch.float32).to(device)
            model.outputs = model.outputs.to(device).requires_grad_()
            loss_B, correct_B = per_sample_loss(model, spec, targets.to(device), targets.to(device))
            (loss_B.sum() / 7).backward()
            results.append([loss_B, correct_B, model.outputs.grad])
            results[-1] = [part.detach().cpu() for part in results[-1]]
    torch.testing.assert_close(*results)


def test_low_memory_cross_entropy_writes_fewer_logit_sized_tensors():
    logits, written = torch.randn(4, 6, 50, dtype=torch.bfloat16, requires_grad=True), []
    for loss in (language_model_loss, LowMemoryCrossEntropy.apply):
        with Written(logits.numel()) as counts:
            loss(logits, torch.randint(50, (4, 6)), torch.float32)[0].sum().backward()
        written.append(counts.count)
    assert written == [5, 3]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # dynamo looks, and is not to say so
@pytest.mark.parametrize("counts", [False, True])
def test_the_only_large_tensor_of_a_compiled_loss_is_the_logits_gradient(counts):
    """Fused intermediate results take no memory, so only the graphs' outputs are counted."""
    written = []

    def compiler(graph, inputs):
        outputs = next(node for node in graph.graph.nodes if node.op == "output").args[0]
        new = [n.meta["val"] for n in outputs if n is not None and n.op != "placeholder"]
        written.extend(value.dtype for value in new if value.numel() == logits.numel())
        return make_boxed_func(graph.forward)

    backend = aot_autograd(
        fw_compiler=compiler,
        partition_fn=min_cut_rematerialization_partition,
        decompositions=select_decomp_table(),
    )
    logits = torch.randn(4, 6, 50, dtype=torch.bfloat16, requires_grad=True)
    targets = torch.randint(50, (4, 6))
    loss, source = language_model_loss, (logits, targets, torch.float32)
    if counts:
        loss, source = (
            masked_cross_entropy_sum,
            (logits.movedim(-1, 1), targets, targets > 9, torch.float32),
        )
    with Written(logits.numel()) as plain:
        expected = loss(*source)
        expected[0].sum().backward()
    assert plain.count >= 4
    gradient, logits.grad = logits.grad, None
    result = torch.compile(loss, backend=backend)(*source)
    result[0].sum().backward()
    assert written == [torch.bfloat16]
    torch.testing.assert_close(result, expected)
    torch.testing.assert_close(logits.grad, gradient)
