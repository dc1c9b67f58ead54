"""Data types, errors and pure functions. They import only the standard library."""
