"""Gradient compression: `topk/`, `int4/`, sign and QSGD quantization, and low-rank factors.

These are the building blocks of the exchanges in `hpctrain.exchange`.
"""
