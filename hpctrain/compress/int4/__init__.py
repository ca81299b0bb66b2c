"""The 4-bit format (`codec.py`), its kernels, and the quantized all-reduce (`allreduce.py`)."""
