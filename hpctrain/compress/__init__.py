"""Gradient compression: top-k selection, quantization, low-rank factors and error feedback.

These are the building blocks of the exchanges in `hpctrain.exchange`. Top-k selection is in
`topk_select.py` (CPU) and `topk_select_gpu.py` (GPU), the residual in `error_feedback.py`.
"""
