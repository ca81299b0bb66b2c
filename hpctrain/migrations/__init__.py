"""Turns what earlier releases stored into today's form, as it is read.

The functions look at the content, not at the release, since a resumed run can keep an old form.
This file imports nothing, so that login nodes can use the modules that need no PyTorch.
"""
