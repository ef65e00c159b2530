"""The names of two built-in tasks, which can be compared without loading their code."""

TABULAR, TEXT = "tabular", "text"
