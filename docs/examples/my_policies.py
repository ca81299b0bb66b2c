"""A custom batch size policy. See docs/methods/adaptive-batch-size.md."""

from hpctrain.batch import Decision, PolicyInputs
from hpctrain.state import State


class ShareOfNoise:
    """Grow the batch size to `share` times the measured gradient diversity."""

    def __init__(self, config, share):
        self.batch, self.share = config.batch_global, share

    def decide(self, seen: PolicyInputs) -> Decision:
        if seen.noise is not None:
            # A high diversity may never be resolved, but it has a lower bound.
            diversity = seen.noise.b_s if seen.noise.resolved else seen.noise.low
            self.batch = max(self.batch, round(self.share * diversity))
        return Decision(self.batch, reason=f"{self.share} of B_S")

    def state(self) -> State:  # saved in checkpoints
        return State(counters={"batch": self.batch})

    def load_state(self, state: State) -> None:
        self.batch = int(state.counters["batch"])
