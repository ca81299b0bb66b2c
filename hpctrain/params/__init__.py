"""The parameters and the state of any model: flat vectors, shards, and their checkpoint form.

Start with `flat.py`. Its `FlatModel` keeps all parameters in one vector and all gradients in
another, on which the exchanges, rules and optimizers work. `module_state.py` saves and restores a
module.
"""
