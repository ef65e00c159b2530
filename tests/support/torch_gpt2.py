"""Records the results of transformers for a GPT-2 checkpoint, in an environment without JAX.

python torch_gpt2.py FOLDER TEXT_FILE RESULTS.npz

The results are the tokens of the text, and the logits for its first 64 tokens.
"""

import sys
from pathlib import Path

import numpy as np
import torch
import transformers

if __name__ == "__main__":
    folder, text, results = sys.argv[1:]
    tokens = transformers.GPT2Tokenizer.from_pretrained(folder).encode(
        Path(text).read_text("utf-8"), verbose=False
    )
    model = transformers.GPT2LMHeadModel.from_pretrained(folder).eval()
    with torch.no_grad():
        logits = model(torch.tensor([tokens[:64]])).logits
    np.savez(results, tokens=tokens, logits=logits.numpy())
