"""Reads the files of `data.kind = "arrays"`.

Rank 0 reads the headers of all files (`headers.py`), puts them on a common grid and timeline
(`inspection.py`), measures statistics (`statistics.py`) and decides how they are read
(`source.py`). Every rank then reads rows on demand: one file by `formats.py` and `stored_array.py`,
and whole samples by `dataset.py`. The run stores what its variables mean (`fields.py`).
"""
