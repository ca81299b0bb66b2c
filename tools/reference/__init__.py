"""The generators of docs/reference: one module per page. tools/reference_pages.py runs them."""
