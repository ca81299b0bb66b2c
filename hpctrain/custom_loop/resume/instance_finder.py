"""Finds the instances of classes in the process, without patching their constructors."""

from __future__ import annotations

import gc
import sys
import traceback
from typing import Any
from weakref import WeakValueDictionary

from hpctrain.transport.failure_detection.thread_stacks import read_variables


class InstanceFinder:
    """Reports each instance of some classes, or of their subclasses, once."""

    def __init__(self, *bases: type) -> None:
        self._bases = bases
        self._found: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._counts: list[int] = []

    def find_new(self) -> list[Any]:
        """Return the instances that no earlier call has returned."""
        kinds = list(self._bases)
        for kind in kinds:  # the list grows, so this also reaches the subclasses of subclasses
            kinds.extend(kind.__subclasses__())
        # A search takes as long as a garbage collection. Each instance refers to its class, so
        # there is nothing new if the reference counts are the same and no known instance has died.
        counts = list(map(sys.getrefcount, kinds))
        if self._counts == [*counts, len(self._found)]:
            return []
        candidates = gc.get_referrers(*kinds)
        # gc.freeze() hides objects from `get_referrers`. If an instance is frozen, so is its class,
        # so test the classes. gc.get_freeze_count() would walk through all frozen objects.
        visible = set(map(id, candidates))
        # A class's `__mro__` refers to it, so the search finds that tuple unless it is frozen.
        is_frozen = any(id(base.__mro__) not in visible for base in self._bases)
        if is_frozen:
            for frame, _ in traceback.walk_stack(sys._getframe(1)):
                candidates += read_variables(frame).values()
        instances = (obj for obj in candidates if issubclass(type(obj), self._bases))
        new = {id(obj): obj for obj in instances if id(obj) not in self._found}
        self._found.update(new)
        self._counts = [*counts, len(self._found)]
        return list(new.values())
