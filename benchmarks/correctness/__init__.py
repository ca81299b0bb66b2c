"""Checks that distributed and resumed training give the same results as a plain run."""
