"""Reads the files of `data.kind = "arrays"`.

Rank 0 lists and inspects the files (`inspection.py`), measures statistics (`statistics.py`) and
decides how they are read (`source.py`). Every rank then reads rows on demand: one file by
`formats.py` and `stored_array.py`, and whole samples by `dataset.py`.
"""
