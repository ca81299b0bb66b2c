"""The data kind "text_table": tables of texts for a pretrained Hugging Face model.

`source.py` leads through the work. `text_format.py` learns from the model how it takes texts,
`rows.py` and `targets.py` read the table, `encoder.py` and `chat.py` turn its rows into tokens,
`token_cache.py` keeps those in the run folder, and `samples.py` pads them into batches.
"""
