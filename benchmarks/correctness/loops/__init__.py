"""Sixteen training loops after well-known public scripts, written anew at a tiny size.

Each is a function that stands for a script: its `hpctrain` is the package as that script would
import it, and every line with `hpctrain` or `sync` is one that the script for one process lacks.
`noise` is 0 where dropout and noise are to be left out, which differ between one rank and several.
Each returns the models that it has trained, those that it has averaged included.
"""
