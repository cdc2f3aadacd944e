"""The modules of `tests/vm/replicated`."""
