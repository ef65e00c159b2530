"""Runs PyTorch modules on JAX arrays with torchax, and compares the result with PyTorch's.

Importing this package imports PyTorch. It also imports torchax, without its changes to PyTorch.
"""

import os
from unittest import mock

import torch

# torchax would register an accelerator, which `DataLoader`, peft and others would then try to use.
with (
    mock.patch("torch.utils.rename_privateuse1_backend"),
    mock.patch("torch._register_device_module"),
    mock.patch.object(torch.backends.mha, "set_fastpath_enabled"),
    mock.patch.dict(os.environ),
):
    import torchax
