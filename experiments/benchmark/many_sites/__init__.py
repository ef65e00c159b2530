"""Times a step of many sites over slow links, with ccl_jax and with PyTorch."""
