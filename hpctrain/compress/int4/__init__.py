"""The 4-bit format, its kernels, and the quantized all-reduce.

allreduce.py    the all-reduce; start here
codec.py        the format, the codec's interface, and its reference in torch
fused.py        the same interface on `codec_numba.py` and `codec_triton.py`, and the choice
slices.py       how a vector is cut into one slice for each rank
"""
