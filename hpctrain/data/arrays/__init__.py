"""Reads the files of `data.kind = "arrays"`."""
