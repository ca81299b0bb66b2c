"""The phases of a script's resume, and the places of the script that change them.

`track` restores a checkpoint at once, but the script then repeats code whose effects the checkpoint
holds already: its set-up, the changes between finished loops, and the start of an epoch. This
replay ends where the checkpoint was written, and a second restore undoes it there.
`LoopCheckpoints` owns the phase.
"""

from __future__ import annotations

from enum import Enum, auto


class Phase(Enum):
    """The phase of a resume, which decides whether the script's changes to its objects are kept."""

    REPLAY_TO_BATCH = auto()
    """Changes will be undone. The checkpoint was written before a batch."""
    REPLAY_TO_LOOP_END = auto()
    """Changes will be undone. The checkpoint was written at the end of a loop, or by `join`."""
    TRAINING = auto()
    """Changes are kept. A new run begins in this phase."""
    JOINING = auto()
    """Changes go into the last checkpoint, unless an earlier job's `join` has saved them."""


class Place(Enum):
    """A point in the script at which the phase may change."""

    BATCH = auto()
    """The next batch of a tracked loader, or an iteration before which the script can stop."""
    SAVED_LOOP = auto()
    """The `track.epochs` or `track.steps` loop that began last before the checkpoint.

    If an earlier job also finished a `for batch in loader` after it, it is a `SKIPPED_LOOP`.
    """
    SKIPPED_LOOP = auto()
    """A loop that an earlier job finished, and that may be the last one before the checkpoint.

    A checkpoint from a loop's end or from `join` is restored here in case no batch follows. The
    replay goes on, because the script may have further finished loops.
    """
    IDLE_EPOCH = auto()
    """The end of an epoch that has trained without reading a tracked loader."""
    JOIN = auto()


RESTORE = True
KEEP = False

TRANSITIONS = {
    (Phase.REPLAY_TO_BATCH, Place.BATCH): (RESTORE, Phase.TRAINING),
    (Phase.REPLAY_TO_BATCH, Place.IDLE_EPOCH): (KEEP, Phase.TRAINING),
    (Phase.REPLAY_TO_LOOP_END, Place.BATCH): (RESTORE, Phase.TRAINING),
    (Phase.REPLAY_TO_LOOP_END, Place.SAVED_LOOP): (RESTORE, Phase.TRAINING),
    (Phase.REPLAY_TO_LOOP_END, Place.SKIPPED_LOOP): (RESTORE, Phase.REPLAY_TO_LOOP_END),
    (Phase.REPLAY_TO_LOOP_END, Place.IDLE_EPOCH): (KEEP, Phase.TRAINING),
    **{(phase, Place.JOIN): (KEEP, Phase.JOINING) for phase in Phase},
}
"""Whether to restore the checkpoint again, and the next phase. Other pairs change nothing."""
