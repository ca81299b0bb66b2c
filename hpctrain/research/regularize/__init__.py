"""The regularizers of `[[regularizer]]`."""
