"""Gradient diversity and an adaptive batch size in scripts: `track(..., diversity=, batch=)`.

    setup.py          builds the measurement or the adaptive batch size
    arguments.py      checks the arguments, and refuses unsupported combinations
    measurement.py    counts and times the updates, and logs the estimate
    adaptation.py     asks the policy for each update's batch size
    diversity.py      sketches each rank's gradient during the backward pass
    accumulation.py   reaches a batch size by accumulating backward passes
    schedules.py      keeps learning rate schedulers in step with the samples

The estimator is that of `hpctrain.noise`, and the policies are those of `hpctrain.batch`.
"""
