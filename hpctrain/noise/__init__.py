"""Estimators of the gradient noise scale and gradient diversity B_S, which bound the batch size.

B_S = 1 + s2 / mu2, where s2 is the variance of a sample's gradient and mu2 the squared norm of the
mean gradient. It is the gradient noise scale plus 1.

During training, from the gradients of ranks or micro-batches:

    noise_monitor.py          drives the measurement at each step; start here
    noise_history.py          its base class, which the monitor of scripts shares
    estimator_choice.py       chooses how a run is measured
    grad_norms.py             squared gradient norms, taken during the backward pass
    optimizer_metric.py       divides gradients by Adam's denominator before they are measured
    gradient_sketches.py      random projections, for runs in which no rank has the mean gradient
    noise_scale_estimate.py   the single-step estimator and the result types
    running_average.py        averages over steps, with confidence_interval.py
    data_skew.py              detects ranks whose data distributions differ
    noise_formatting.py       formats estimates for the progress display

`research/noise/` computes B_S exactly, from per-sample gradients.
"""
