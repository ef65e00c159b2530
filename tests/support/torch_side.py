"""Runs the lines that `experiments.export` printed, in an environment with PyTorch and without JAX.

    python torch_side.py JOBS.json RESULTS.json

A job has the printed lines `load` and `predict`, and the image `files`. Its result has the probabilities
from these lines (`printed`) and from the library's own preprocessing of the folder (`library`).
"""

import json
import sys
from pathlib import Path

import torch
from PIL import Image


def library_logits(scope, images):
    model = scope["model"]
    if "timm" in scope:
        data = scope["timm"].data
        transform = data.create_transform(**data.resolve_model_data_config(model))
        mode = "L" if model.conv1.in_channels == 1 else "RGB"
        return model(torch.stack([transform(image.convert(mode)) for image in images]))
    if model.config.num_channels == 1:
        images = [image.convert("L") for image in images]
    return model(**scope["process"](images, return_tensors="pt")).logits


def run(job):
    images = [Image.open(file) for file in job["files"]]
    scope = {"images": images}
    exec(job["load"], scope)
    exec(job["predict"], scope)
    logits = {"printed": scope["logits"], "library": library_logits(scope, images)}
    return {name: values.softmax(-1).tolist() for name, values in logits.items()}


if __name__ == "__main__":
    jobs, results = map(Path, sys.argv[1:])
    with torch.no_grad():
        results.write_text(json.dumps([run(job) for job in json.loads(jobs.read_text())]))
