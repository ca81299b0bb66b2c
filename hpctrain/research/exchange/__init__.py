"""Gradient exchanges for research, density tuning and Triton kernels."""
