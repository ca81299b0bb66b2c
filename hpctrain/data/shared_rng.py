"""RNGs that stay identical on all ranks of a custom training loop, for shuffles and weight init.

A training loop uses the global RNGs for two purposes. Dropout, noise and diffusion timesteps must
differ between ranks, as they do between the samples of one process. A shuffle of the data must be
identical, because each rank takes a slice of it: `torch.randperm(n)[rank::size]`. So must the
initial weights of layers created during training. Only the function called distinguishes the two,
not the generator or the call site. Therefore, while `ACTIVE_RNG` holds a `RankSyncedRng`, functions
that shuffle or split, and those of `torch.nn.init`, use it instead of the global RNGs.

Inside a model's forward pass a permutation counts as noise, such as a random mask, and uses the
global RNG. Activation checkpointing then reproduces it in the backward pass.
"""

from __future__ import annotations

import copy
import functools
import inspect
import os
import random
import sys
import sysconfig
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
"""Limits checksums to 24 bits, so that their squares sum exactly over all ranks."""
_PYTHON_STATE_VERSION = 3
_FIRST_ARG_NAMES = ("n", "tensor", "x", "population")


class TorchPythonNumpyRngs:
    """A torch CPU generator, a Python RNG and a NumPy RNG, saved and seeded together."""

    def __init__(
        self, torch_: torch.Generator, python: random.Random, numpy: np.random.RandomState
    ) -> None:
        self.torch = torch_
        self.python = python
        self.numpy = numpy

    def state(self) -> dict[str, Tensor]:
        """Return the states of the torch, Python and NumPy RNGs as tensors."""
        version, mt_state, gauss = self.python.getstate()
        assert version == _PYTHON_STATE_VERSION
        # Python may cache a Gaussian value for the next call. Store a flag that says whether it has
        # one, followed by the value.
        python_gauss = [0.0 if gauss is None else 1.0, gauss or 0.0]
        legacy: Any = self.numpy.get_state(legacy=True)
        _, numpy_keys, *position_and_gauss = legacy
        return {
            "torch": self.torch.get_state(),
            "python": torch.tensor(mt_state, dtype=torch.int64, device="cpu"),
            "python_gauss": torch.tensor(python_gauss, dtype=torch.float64, device="cpu"),
            "numpy": torch.from_numpy(np.asarray(numpy_keys).astype(np.int64)),
            "numpy_rest": torch.tensor(position_and_gauss, dtype=torch.float64, device="cpu"),
        }

    def load_state(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the torch, Python and NumPy RNGs from tensors returned by `state`."""
        self.torch.set_state(tensors["torch"])
        has_gauss, gauss = tensors["python_gauss"].tolist()
        mt_state = tuple(int(word) for word in tensors["python"].tolist())
        self.python.setstate((_PYTHON_STATE_VERSION, mt_state, gauss if has_gauss else None))
        position, has_gauss, gauss = tensors["numpy_rest"].tolist()
        keys = tensors["numpy"].numpy().astype(np.uint32)
        self.numpy.set_state(("MT19937", keys, int(position), int(has_gauss), gauss))

    def seed(self, bits: int) -> None:
        """Seed the torch, Python and NumPy RNGs with the same value."""
        self.torch.manual_seed(bits)
        self.python.seed(bits)
        self.numpy.seed(bits % 2**32)


GLOBAL_RNGS = TorchPythonNumpyRngs(
    torch.default_generator,
    random.getstate.__self__,  # type: ignore[attr-defined] # they are its methods
    np.random.get_state.__self__,  # type: ignore[attr-defined] # noqa: NPY002
)
"""The global RNGs behind the functions of torch, `random` and `numpy.random`."""


class RankSyncedRng(TorchPythonNumpyRngs):
    """Random generators that are kept identical on all ranks, for shuffles and weight init.

    Their use is tracked by a checksum, and they are reseeded if one rank's use diverges.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__(torch.Generator(), random.Random(), np.random.RandomState())  # noqa: NPY002
        self.load_state(tensors)
        self._checksum = 0
        """Running hash of the sizes of all uses; equal on ranks whose RNG states are equal."""
        self._largest_shuffle = 0
        """Length of the longest shuffle so far, which is assumed to be the dataset's."""
        self._last_shuffle = 0, 0
        """(length, prior checksum) of the last dataset shuffle since the last check, or zeros."""

    def add_draw_to_checksum(self, size: int, *, order: bool) -> None:
        """Add a random draw of `size` values to the checksum that detects diverging ranks.

        Call it before the draw. `order` is True if the draw may be a shuffle of the dataset.
        """
        if order and size >= self._largest_shuffle:
            self._largest_shuffle = size
            self._last_shuffle = size & _MASK, self._checksum
        self._checksum = hash((self._checksum, size)) & _MASK

    def checksums_to_allreduce(self) -> list[int]:
        """Return the numbers to all-reduce in order to check that all ranks' RNGs still agree.

        They are this rank's checksums of its random draws, and their squares.
        """
        length, prior = self._last_shuffle
        return [self._checksum, self._checksum**2, length, length**2, prior, prior**2]

    def verify_checksums(self, sums: list[int], ranks: int) -> bool:
        """Return True if all ranks shuffled the data identically, given all-reduced checksums.

        If the RNG states have diverged, reseed them to a common value.
        """
        pairs = zip(sums[::2], sums[1::2], strict=True)
        # The ranks' numbers are all equal exactly if their variance is zero.
        all_equal = [ranks * squares == total**2 for total, squares in pairs]
        same_state, same_length, same_prior = all_equal
        if not same_state:
            # Reseed with the all-reduced sum of the checksums, which is equal on all ranks.
            self.seed(sums[0])
            self._checksum = sums[0] & _MASK
        self._last_shuffle = 0, 0
        # Shuffles of different lengths are not of one dataset, so they need not agree.
        return same_prior or not same_length

    def generator_for_device(self, device: torch.device) -> torch.Generator:
        """Return a torch generator for `device` that is identical on all ranks."""
        if device.type == "cpu":
            return self.torch
        bits = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=self.torch)
        return torch.Generator(device).manual_seed(int(bits))


class _ThreadLocalSyncedRng(threading.local):
    shared: RankSyncedRng | None = None


ACTIVE_RNG = _ThreadLocalSyncedRng()
"""Holds the calling thread's `RankSyncedRng`; if that is None, shuffles use the global RNGs."""


_PATCH_USERS: set[object] = set()
_PATCH_LOCK = threading.Lock()
_SAMPLERS = RandomSampler, WeightedRandomSampler
_LIBRARY_FOLDERS = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))
_UNAFFECTED_MODULES: dict[str, int] = {}
"""The number of names in each installed module that holds none of the patched functions.

There are thousands of them, and one is searched again only if that number has changed.
"""


def patch_rng_functions() -> Callable[[], None]:
    """Monkey-patch the shuffle and weight-init functions to give equal results on all ranks.

    They then draw from the calling thread's active `RankSyncedRng` instead of the global RNGs.

    This covers `torch.randperm` (and so `random_split`), `torch.nn.init`, `random.shuffle`,
    `random.sample` of a whole population, `shuffle` and `permutation` of `numpy.random`, and the
    random samplers of a `DataLoader`, under whatever name a module has imported them. Seeding a
    global RNG also seeds the shared one.

    Returns:
        A function that restores the originals, once all callers have called theirs.
    """
    user = object()
    with _PATCH_LOCK:
        if not _PATCH_USERS:
            _replace_everywhere({id(old): new for old, new in _build_replacements()})
        _PATCH_USERS.add(user)

    def unpatch() -> None:
        with _PATCH_LOCK:
            _PATCH_USERS.discard(user)
            if not _PATCH_USERS:
                _replace_everywhere({id(new): old for old, new in _build_replacements()})

    return unpatch


def _replace_everywhere(by_id: Mapping[int, Any]) -> None:
    """Replace the functions with these ids in all loaded modules and in the random samplers."""
    for owner in (*_find_modules_with_rng_functions(), *_SAMPLERS):
        for name, value in list(vars(owner).items()):
            if id(value) in by_id:
                setattr(owner, name, by_id[id(value)])


def _find_modules_with_rng_functions() -> Iterator[Any]:
    """Yield the loaded modules that hold a function to be patched, or its replacement."""
    ids = {id(function) for pair in _build_replacements() for function in pair}
    for name, module in sys.modules.copy().items():
        members = getattr(module, "__dict__", {})
        n_names = len(members)
        if _UNAFFECTED_MODULES.get(name) == n_names:
            continue
        if not ids.isdisjoint(map(id, members.values())):
            yield module
        elif str(members.get("__file__")).startswith(_LIBRARY_FOLDERS):
            _UNAFFECTED_MODULES[name] = n_names


@functools.cache
def _build_replacements() -> list[tuple[Any, Any]]:
    """Return each function that `patch_rng_functions` replaces, with its replacement."""
    # The public in-place initializers, such as `normal_`, that draw random numbers.
    fills = [fill for name, fill in vars(nn.init).items() if name.endswith("_") and name[0] != "_"]
    fills = [fill for fill in fills if "generator" in inspect.signature(fill).parameters]
    numpy: Any = np.random
    patches = [(func, _wrap_torch_rng_function(func)) for func in (torch.randperm, *fills)]
    for library, shuffles, seed in (
        ("torch", (), torch.manual_seed),
        ("python", (random.shuffle, random.sample), random.seed),
        ("numpy", (numpy.shuffle, numpy.permutation), numpy.seed),
    ):
        patches += [(func, _wrap_shuffle_function(func, library)) for func in shuffles]
        patches.append((seed, _wrap_seed_function(seed, library)))
    patches += [(kind.__iter__, _wrap_sampler_iter(kind.__iter__)) for kind in _SAMPLERS]
    # A forked DataLoader worker has its own seeds, so it must not use the rank-synced RNG.
    os.register_at_fork(after_in_child=_deactivate_synced_rng)
    return patches


def _redirect_to_synced_rng(
    original: Any, draw: Callable[..., Any], applies: Callable[..., bool] = lambda *_, **__: True
) -> Any:
    """Wrap a random function so that it uses the RNG that is identical on all ranks.

    The wrapper calls `draw(shared_rng, ...)` if such an RNG is active and `applies` accepts the
    arguments. Otherwise, and in a forward or backward pass, it calls `original`.
    """

    @functools.wraps(original)
    def function(*args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        shared = ACTIVE_RNG.shared
        if shared is None or not applies(*args, **kwargs) or _in_forward_or_backward():
            return original(*args, **kwargs)
        return draw(shared, *args, **kwargs)

    function.__qualname__ = function.__name__  # pickle looks a function up by its `__qualname__`.
    return function


def _wrap_torch_rng_function(original: Any) -> Any:
    """Wrap `torch.randperm` or a `torch.nn.init` function to give equal results on all ranks."""

    def applies(*_: Any, generator: torch.Generator | None = None, **__: Any) -> bool:
        return generator is None or generator is torch.default_generator

    def draw(shared: RankSyncedRng, *args: Any, **kwargs: Any) -> Any:
        arg = _first_argument(args, kwargs)
        tensor = arg if isinstance(arg, Tensor) else kwargs.get("out")
        device = kwargs.get("device") or torch.get_default_device()
        device = torch.device(device) if tensor is None else tensor.device
        # The first argument is the tensor for an initializer, and the length for `randperm`.
        size = tensor.numel() if arg is tensor else int(arg)
        shared.add_draw_to_checksum(size, order=arg is not tensor)
        return original(*args, **kwargs | {"generator": shared.generator_for_device(device)})

    return _redirect_to_synced_rng(original, draw, applies)


def _wrap_shuffle_function(original: Any, library: str) -> Any:
    """Wrap a shuffle function of `random` or `numpy.random` to give equal results on all ranks."""

    def applies(*args: Any, **kwargs: Any) -> bool:
        k = kwargs.get("k", args[1] if len(args) > 1 else None)  # as in random.sample(items, k)
        # `random.sample` of only a part of the population draws a batch, which may differ between
        # ranks.
        return k is None or k == len(_first_argument(args, kwargs))

    def draw(shared: RankSyncedRng, *args: Any, **kwargs: Any) -> Any:
        arg = _first_argument(args, kwargs)
        shared.add_draw_to_checksum(len(arg) if hasattr(arg, "__len__") else int(arg), order=True)
        return getattr(getattr(shared, library), original.__name__)(*args, **kwargs)

    return _redirect_to_synced_rng(original, draw, applies)


def _first_argument(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Return the first argument of a call to a random function, whether positional or by keyword.

    It is the object to shuffle or fill, or a length.
    """
    return args[0] if args else next(kwargs[n] for n in _FIRST_ARG_NAMES if n in kwargs)


def _wrap_seed_function(original: Any, library: str) -> Any:
    """Wrap a function like `torch.manual_seed` to also seed the RNG that all ranks keep equal."""

    def draw(shared: RankSyncedRng, *args: Any, **kwargs: Any) -> Any:
        if args or kwargs:  # without a seed, each rank would get different entropy
            shared.add_draw_to_checksum(zlib.crc32(repr((args, kwargs)).encode()), order=False)
            getattr(getattr(shared, library), original.__name__)(*args, **kwargs)
        return original(*args, **kwargs)

    return _redirect_to_synced_rng(original, draw)


def _wrap_sampler_iter(original: Callable[[Any], Iterator[int]]) -> Callable[[Any], Iterator[int]]:
    """Wrap a `DataLoader` sampler's `__iter__` so that it shuffles identically on all ranks.

    A sampler that has its own generator is not affected.
    """

    @functools.wraps(original)
    def __iter__(self: Any) -> Iterator[int]:
        if (shared := ACTIVE_RNG.shared) is not None and self.generator is None:
            shared.add_draw_to_checksum(len(self), order=True)
            seed = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=shared.torch)
            self = copy.copy(self)
            self.generator = torch.Generator().manual_seed(int(seed))
        return original(self)

    return __iter__


def _in_forward_or_backward() -> bool:
    """Return True if called from a module's forward pass or from a backward pass."""
    if torch_compat.backward_pass_id() is not None:
        return True
    frame = sys._getframe(2)  # the caller of the patched function
    while (frame := frame.f_back) is not None:  # type: ignore[assignment]
        if frame.f_code is torch_compat.MODULE_CALL_CODE:
            return True
    return False


def _deactivate_synced_rng() -> None:
    ACTIVE_RNG.shared = None
