"""Times the training of a GPT over slow links, with ccl_jax and with PyTorch."""
