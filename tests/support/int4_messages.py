"""Encodes and decodes a vector as one slice, and runs a codec on a vector with several."""

from __future__ import annotations

import torch

from hpctrain.compress.int4.codec import Feedback
from hpctrain.compress.int4.slices import Slices


def encode_vector(codec, x_N):
    """Return the (1, B) message of a vector, and leave its rounding error in it."""
    message = torch.zeros(1, codec.message_bytes(len(x_N)), dtype=torch.uint8)
    codec.encode(x_N, Slices.of_equal_length(len(x_N), 1), [0], message[:0], message)
    return message


def decode_vector(codec, message, n):
    """Return the n values of a (1, B) message."""
    out_N = torch.full((n,), torch.nan)
    codec.decode(message, Slices.of_equal_length(n, 1), out_N)
    return out_N


def run_every_operation(codec, slices, residual_N, gradient_N, factor):
    """Return the messages and the vectors that a codec makes of four slices.

    Each vector lies in a larger one, so that a write beyond its ends is seen.
    """
    messages = torch.full((11, codec.message_bytes(slices.longest)), 99, dtype=torch.uint8)
    padded = torch.ones(6, slices.n + 300)
    first_N, second_N, third_N, fourth_N, written_N, added_N = padded[:, 1 : 1 + slices.n]
    feedback = Feedback(residual_N, gradient_N, factor)
    codec.encode(first_N.copy_(residual_N), slices, range(4), messages[:0], messages[:4])
    codec.encode(second_N, slices, range(4), messages[:0], messages[4:8], feedback)
    codec.encode(third_N, slices, [0, 3], messages[[0, 4, 3, 7]], messages[8:10], feedback)
    codec.encode(fourth_N, slices, [2], messages[6:7], messages[10:])
    codec.encode(fourth_N, slices, [], messages[:0], messages[:0], feedback)
    codec.decode(messages[[8, 5, 10, 9]], slices, written_N)
    codec.decode(messages[[0, 8, 1, 5, 2, 10, 3, 9]], slices, added_N, adds=True)
    return messages, padded
