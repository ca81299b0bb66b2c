"""What all ranks of a loop of one's own draw alike, while its other draws differ between them.

A loop draws two kinds of numbers from the same global generators. Dropout, noise and diffusion
steps have to differ between ranks, as they do between the samples of one process. An order of the
data has to be equal, since each rank takes its part of it: `torch.randperm(n)[rank::size]`. So have
the parameters of layers that are made on the way. Neither the generator nor the place in the
program tells them apart, only the function does. Therefore, as long as `HERE` has generators that
are equal on all ranks, functions that shuffle or split draw from these, and so do those of
`torch.nn.init`.

Inside a model a permutation is noise as well, such as a random mask; a checkpointed part of a model
that is computed again in the backward pass finds it as it was.
"""

from __future__ import annotations

import copy
import functools
import inspect
import os
import random
import sys
import threading
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import RandomSampler, WeightedRandomSampler

from hpctrain import torch_compat

_MASK = 2**24 - 1
"""Sums of squares of so large numbers, over all ranks, are exact."""
_FIRST_NAMES = ("n", "tensor", "x", "population")


class Generators:
    """One generator each for torch on the host, Python and NumPy."""

    def __init__(
        self,
        torch_: torch.Generator,
        python: random.Random,
        numpy: np.random.RandomState,
    ) -> None:
        self.torch, self.python, self.numpy = torch_, python, numpy

    def state(self) -> dict[str, Tensor]:
        """Of all three, as numbers."""
        version, words, gauss = self.python.getstate()
        assert version == 3
        legacy: Any = self.numpy.get_state(legacy=True)
        return {
            "torch": self.torch.get_state(),
            "python": torch.tensor(words, dtype=torch.int64, device="cpu"),
            "python_gauss": torch.tensor(
                [0.0 if gauss is None else 1.0, gauss or 0.0], dtype=torch.float64, device="cpu"
            ),
            "numpy": torch.from_numpy(np.asarray(legacy[1]).astype(np.int64)),
            "numpy_rest": torch.tensor(
                [legacy[2], legacy[3], legacy[4]], dtype=torch.float64, device="cpu"
            ),
        }

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Take a state back."""
        self.torch.set_state(tensors["torch"])
        has_gauss, gauss = tensors["python_gauss"].tolist()
        words = tuple(int(word) for word in tensors["python"].tolist())
        self.python.setstate((3, words, gauss if has_gauss else None))
        position, has_gauss, gauss = tensors["numpy_rest"].tolist()
        keys = tensors["numpy"].numpy().astype(np.uint32)
        self.numpy.set_state(("MT19937", keys, int(position), int(has_gauss), gauss))

    def seed(self, bits: int) -> None:
        """Begin afresh."""
        self.torch.manual_seed(bits)
        self.python.seed(bits)
        self.numpy.seed(bits % 2**32)


GLOBAL = Generators(
    torch.default_generator,
    random.getstate.__self__,  # type: ignore[attr-defined] # they are its methods
    np.random.get_state.__self__,  # type: ignore[attr-defined] # noqa: NPY002
)
"""Those behind the functions of torch, `random` and `numpy.random`."""


class EqualGenerators(Generators):
    """Generators that are equal on all ranks, and become so again where a rank used them alone."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__(torch.Generator(), random.Random(), np.random.RandomState())  # noqa: NPY002
        self.load(tensors)
        self._place = 0
        """Follows from the sizes of all that was drawn: equal where the generators are."""
        self._most = 0
        """The most things that were ever put in an order: the data."""
        self._order = 0, 0
        """Of so many since the ranks met: (their number, the place before); 0 where none was."""

    def note(self, size: int, *, order: bool) -> None:
        """Before a draw; `order`: the ranks may divide the data by it."""
        if order and size >= self._most:
            self._most = size
            self._order = size & _MASK, self._place
        self._place = hash((self._place, size)) & _MASK

    def told(self) -> list[int]:
        """What the ranks add up when they meet, for `heard`."""
        return [told for number in (self._place, *self._order) for told in (number, number**2)]

    def heard(self, sums: list[int], ranks: int) -> bool:
        """Whether the ranks have the same order of the data; what is drawn next is the same."""
        place, things, before = (
            ranks * squares == total**2
            for total, squares in zip(sums[::2], sums[1::2], strict=True)
        )
        if not place:
            self.seed(sums[0])
            self._place = sums[0] & _MASK
        self._order = 0, 0
        return before or not things

    def on(self, device: torch.device) -> torch.Generator:
        """What draws there."""
        if device.type == "cpu":
            return self.torch
        bits = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=self.torch)
        return torch.Generator(device).manual_seed(int(bits))


class _Here(threading.local):
    equal: EqualGenerators | None = None


HERE = _Here()
"""`equal`: what this thread shuffles with; None: the global generators."""


@functools.cache
def install() -> None:
    """Let functions that shuffle look at `HERE`, in this process from now on.

    `torch.randperm` and with it `random_split`, `random.shuffle` and `random.sample` of everything,
    `shuffle` and `permutation` of `numpy.random`, and the order of a `DataLoader`; each under
    whatever name a module has imported it. Who seeds the global generators seeds these too.
    """
    fills = [fill for name, fill in vars(nn.init).items() if name.endswith("_") and name[0] != "_"]
    fills = [fill for fill in fills if "generator" in inspect.signature(fill).parameters]
    numpy: Any = np.random
    instead = [(one, _on_device(one)) for one in (torch.randperm, *fills)]
    for library, shuffles, seed in (
        ("torch", (), torch.manual_seed),
        ("python", (random.shuffle, random.sample), random.seed),
        ("numpy", (numpy.shuffle, numpy.permutation), numpy.seed),
    ):
        instead += [(one, _shuffling(one, library)) for one in shuffles]
        instead.append((seed, _seeding(seed, library)))
    by_id = {id(original): function for original, function in instead}
    for module in list(sys.modules.values()):
        for name, value in list(getattr(module, "__dict__", {}).items()):
            if id(value) in by_id:
                setattr(module, name, by_id[id(value)])
    for sampler in (RandomSampler, WeightedRandomSampler):
        sampler.__iter__ = _in_order(sampler.__iter__)  # type: ignore[method-assign]
    os.register_at_fork(after_in_child=_forget)  # a loader's worker has seeds of its own


def _where_equal(
    original: Any, draw: Callable[..., Any], applies: Callable[..., bool] = lambda *_, **__: True
) -> Any:
    """A function that is `draw`, with the equal generators in front, where these are to be used."""

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        equal = HERE.equal
        if equal is None or not applies(*args, **kwargs) or _in_a_model():
            return original(*args, **kwargs)
        return draw(equal, *args, **kwargs)

    function.__qualname__ = function.__name__  # by which pickle finds it
    return function


def _on_device(original: Any) -> Any:
    """`torch.randperm`, or what fills a tensor."""

    def applies(*_: Any, generator: torch.Generator | None = None, **__: Any) -> bool:
        return generator is None or generator is torch.default_generator

    def draw(equal: EqualGenerators, *args: Any, **kwargs: Any) -> Any:
        what = _first(args, kwargs)
        tensor = what if isinstance(what, Tensor) else kwargs.get("out")
        device = kwargs.get("device") or torch.get_default_device()
        device = torch.device(device) if tensor is None else tensor.device
        equal.note(tensor.numel() if what is tensor else int(what), order=what is not tensor)
        return original(*args, **kwargs | {"generator": equal.on(device)})

    return _where_equal(original, draw, applies)


def _shuffling(original: Any, library: str) -> Any:
    def applies(*args: Any, **kwargs: Any) -> bool:
        some = kwargs.get("k", args[1] if len(args) > 1 else None)
        # Some of them are a batch: each rank may draw its own.
        return some is None or some == len(_first(args, kwargs))

    def draw(equal: EqualGenerators, *args: Any, **kwargs: Any) -> Any:
        what = _first(args, kwargs)
        equal.note(len(what) if hasattr(what, "__len__") else int(what), order=True)
        return getattr(getattr(equal, library), original.__name__)(*args, **kwargs)

    return _where_equal(original, draw, applies)


def _first(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """What is to be shuffled or filled, or how many there are."""
    return args[0] if args else next(kwargs[n] for n in _FIRST_NAMES if n in kwargs)


def _seeding(original: Any, library: str) -> Any:
    def draw(equal: EqualGenerators, *args: Any, **kwargs: Any) -> Any:
        if args or kwargs:  # else by chance, on each rank another one
            equal.note(zlib.crc32(repr((args, kwargs)).encode()), order=False)
            getattr(getattr(equal, library), original.__name__)(*args, **kwargs)
        return original(*args, **kwargs)

    return _where_equal(original, draw)


def _in_order(original: Callable[[Any], Iterator[int]]) -> Callable[[Any], Iterator[int]]:
    """The `__iter__` of a sampler, which draws from the global generator where it has none."""

    @functools.wraps(original)
    def __iter__(self: Any) -> Iterator[int]:
        if (equal := HERE.equal) is not None and self.generator is None:
            equal.note(len(self), order=True)
            seed = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=equal.torch)
            self = copy.copy(self)
            self.generator = torch.Generator().manual_seed(int(seed))
        return original(self)

    return __iter__


def _in_a_model() -> bool:
    """Whether a module's forward pass calls, or the backward pass, which computes it once more."""
    if torch_compat.backward_pass_id() is not None:
        return True
    frame = sys._getframe(2)
    while (frame := frame.f_back) is not None:  # type: ignore[assignment]
        if frame.f_code is torch_compat.MODULE_CALL_CODE:
            return True
    return False


def _forget() -> None:
    HERE.equal = None
