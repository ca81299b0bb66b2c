"""Gradient exchanges for research, and density tuning."""
