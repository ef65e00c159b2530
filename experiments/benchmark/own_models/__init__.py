"""Times models that a user writes, compared with PyTorch."""
