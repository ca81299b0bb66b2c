"""What an exchange is built from."""

from __future__ import annotations

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from hpctrain.models.flat import FlatModel
from hpctrain.optimiser import AdamW, OptimiserConfig, Sgd
from hpctrain.transport.communicator import Communicator, DenseReducer, Handle

if TYPE_CHECKING:
    from hpctrain.compress.error_feedback import LocalRule


@dataclass(frozen=True)
class ExchangeContext:
    """Where an exchange works."""

    flat: FlatModel
    """The model; exchanges read and overwrite its flat gradient."""
    comm: Communicator
    """The ranks that take part; an exchange works on splits of it."""
    make_reducer: Callable[..., DenseReducer | None]
    """(dense_backend, wire_dtype, one name per bucket, scatter=..., comm=...) -> what sums buckets;
    collective, as `make_reducer` in `transport/dense_reducer.py`."""
    optimiser: OptimiserConfig | None = None
    """The update rule that follows, or that an exchange which gives updates applies itself; None
    for a loop of one's own, which looks for inf and NaN right before its update."""
    divisor: Callable[[], Generator[Handle, None, int]] | None = None
    """In a loop of one's own: what the gradient of the step under way is to be divided by before an
    entry of it is held back. It waits until all ranks have begun their backward pass."""
    moved: bool = False
    """Whether the parameters may lie elsewhere until the backward passes of a step have ended."""

    @property
    def on_host(self) -> bool:
        """Whether the gradients lie in the memory of the host."""
        return self.flat.grads_P.device.type == "cpu"

    def local_rule(
        self,
        gives: Literal["update", "gradient"],
        parties: int,
        *,
        feedback: bool,
        masking: bool,
    ) -> LocalRule:
        """What of the optimiser's rule comes before selection, for updates. Local.

        That is all of SGD; of AdamW its first moment, never masked, while `SecondMoment` holds the
        second and its decay acts on the parameters.
        """
        from hpctrain.compress.error_feedback import LocalRule

        if gives == "gradient":
            return LocalRule(feedback=feedback)
        if isinstance(self.optimiser, AdamW):
            return LocalRule(self.optimiser.betas[0], feedback=feedback)
        sgd = self.optimiser
        assert isinstance(sgd, Sgd), "refused by require_fit"
        return LocalRule(
            momentum=sgd.momentum,
            nesterov=sgd.nesterov,
            weight_decay=sgd.weight_decay / parties,
            feedback=feedback,
            masking=masking and sgd.momentum > 0.0,
        )
