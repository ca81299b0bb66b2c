"""`evaluate.metrics`: numbers of one's own over the whole held-out set."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from hpctrain.config_base import load_function
from hpctrain.data.nested_batch import Nested, Part, map_tensors, tensors_of
from hpctrain.errors import ConfigError
from hpctrain.models.loss import arguments, dtype_of, floats_as, without_gradient
from hpctrain.trainer.session import Session
from hpctrain.transport.communicator import Communicator


class OwnMetrics:
    """What `evaluate.metrics` finds, from a pass through the held-out set that others need too.

    Its function sees all outputs and targets in the order of the set, on rank 0. So what is no mean
    over samples (F1, AUC, perplexity) does not depend on the number of ranks.
    """

    def __init__(self, session: Session) -> None:
        self._session, self._wanted = session, session.run.evaluate.metrics
        self._seen: list[Any] = []

    def see(self, inputs: Part, targets: Part) -> None:
        """Local. Remember what the model makes of a batch, if metrics are wanted."""
        if self._wanted:
            with self._session.autocast():
                outputs = _predict(self._session.flat.module, inputs, targets)
            seen = map_tensors([outputs, _plain(targets)], _for_numpy)
            if spread := self._session.spec.target_std:  # back to what the file says
                mean, std = torch.tensor([self._session.spec.target_mean, spread])
                seen = map_tensors(seen, lambda part: mean + std * part)
            self._seen.append(seen)

    def joined(self) -> list[Any]:
        """Local. [[outputs, targets]] of all batches together; [] where there was none.

        Raises:
            ConfigError: the batches cannot be joined.
        """
        return [_joined(self._seen, self._session)] if self._seen else []

    def found(self, comm: Communicator) -> dict[str, float]:
        """Collective over `comm`, whose ranks shared the set, and equal on them.

        Raises:
            ConfigError: the function returned something else than names and numbers.
        """
        if not self._wanted:
            return {}
        shares = _to_first(self.joined(), comm)
        found: dict[str, float] = {}
        if comm.rank == 0:
            function = load_function("evaluate.metrics", self._wanted, None, None)
            found = _checked(function(*_joined(shares, self._session)), self._wanted)
            found = self._within_limits(found)
        return dict(comm.broadcast_json(found))

    def _within_limits(self, metrics: dict[str, float]) -> dict[str, float]:
        """Return the metrics whose names are admitted, and warn of the others. Local."""
        session = self._session
        named = [(session.metric_names.admit(name), value) for name, value in metrics.items()]
        for text in session.metric_names.take_warnings().values():
            session.journal.warn(session.clock, text)
        return {name: value for name, value in named if name is not None}


def _predict(module: torch.nn.Module, inputs: Part, targets: Part) -> Any:
    inputs = floats_as(inputs, dtype_of(module))
    own: Callable[..., Any] | None = getattr(module, "predict", None)
    given = arguments(inputs, targets) if own else [_plain(inputs)]
    outputs = without_gradient(lambda: (own or module)(*given))
    # The output of a Hugging Face model is a dictionary with more than its logits.
    return (
        outputs
        if own or hasattr(module, "per_sample_loss")
        else getattr(outputs, "logits", outputs)
    )


def _plain(part: Part) -> Any:
    return part.tree if isinstance(part, Nested) else part


def _for_numpy(tensor: Tensor) -> Tensor:
    """Which knows neither GPUs nor bfloat16."""
    dtype = torch.float32 if tensor.dtype == torch.bfloat16 else tensor.dtype
    return tensor.detach().to("cpu", dtype)


def _joined(parts: Sequence[Any], session: Session) -> Any:
    """Equal nestings as one, along the samples; the first one's containers are taken."""
    leaves = zip(*(tensors_of(part) for part in parts), strict=True)
    whole = iter([_one(same, session.spec.ignore_index) for same in leaves])
    return map_tensors(parts[0], lambda _: next(whole))


def _one(tensors: tuple[Tensor, ...], ignore_index: int | None) -> Tensor:
    """All samples in one tensor, in which short sequences end with what does not count."""
    if len({tensor.shape[1:] for tensor in tensors}) == 1:
        return torch.cat(tensors)
    if ignore_index is None:
        raise ConfigError(
            "evaluate.metrics: what the model returns differs in length between batches; give it a "
            "method `predict` whose results have one length, such as one row for each sample"
        )
    samples = [sample for tensor in tensors for sample in tensor]
    return pad_sequence(samples, batch_first=True, padding_value=ignore_index)


def _to_first(mine: list[Any], comm: Communicator) -> list[Any]:
    """Every rank's list, joined in rank order on rank 0; [] elsewhere."""
    packed = io.BytesIO()
    torch.save(_unnamed(mine), packed)
    payload = np.frombuffer(packed.getvalue(), np.uint8)
    sizes = comm.allgather_json(len(payload))
    if comm.rank:
        comm.isend(payload, 0).wait()
        return []
    found = list(mine)
    for rank, size in list(enumerate(sizes))[1:]:
        buffer = np.empty(size, np.uint8)
        comm.irecv(buffer, rank).wait()
        found += torch.load(io.BytesIO(buffer.tobytes()), weights_only=True)
    return found


def _unnamed(tree: Any) -> Any:
    """A nesting without classes of the user's, such as named tuples, which would need a pickle."""
    if isinstance(tree, Mapping):
        return {key: _unnamed(value) for key, value in tree.items()}
    return [_unnamed(value) for value in tree] if isinstance(tree, list | tuple) else tree


def _checked(returned: Any, wanted: str) -> dict[str, float]:
    try:
        if not isinstance(returned, Mapping):
            raise TypeError
        found = {str(name): float(value) for name, value in returned.items()}
    except (TypeError, ValueError):
        raise ConfigError(
            f'evaluate.metrics = "{wanted}" returned {type(returned).__name__}; it must return a '
            'dictionary of names and numbers, such as {"f1": 0.8}'
        ) from None
    if taken := [name for name in found if name in ("loss", "accuracy")]:
        raise ConfigError(f'evaluate.metrics = "{wanted}": hpctrain measures {taken[0]} itself')
    return found
