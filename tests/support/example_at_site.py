"""Runs the model and loss of an example at one site. It needs only ccl_jax and the examples.

python example_at_site.py EXAMPLES FOLDER NAME TASK [ARGUMENT=VALUE ...]

FOLDER has the site file. The time and memory after each step go to FOLDER/NAME.steps. While the file
FOLDER/pause exists, the site waits before its last ten steps.
"""

import ast
import os
import sys
import time
from pathlib import Path

import jax
import numpy as np
import optax

import ccl_jax


def load(examples, task, sites):
    """Returns the model, the loss, and each site's `(inputs, targets)`."""
    sys.path.insert(0, str(examples))
    if task == "transformer":
        import next_character as example

        data = [(rows[:, :-1], rows[:, 1:]) for rows in example.load_rows()[0][:sites]]
        return example.Transformer(), example.next_character_loss, data
    import regression as example

    clinics = np.array_split(np.concatenate(example.clinics), sites)
    return (
        example.MLP(),
        example.squared_error,
        [(example.x_train[k], example.y_train[k]) for k in clinics],
    )


def main(examples, folder, name, task, *pairs):
    folder, arguments = (
        Path(folder),
        {k: ast.literal_eval(v) for k, v in (x.split("=") for x in pairs)},
    )
    names = sorted(key.stem for key in folder.glob("*.key"))
    model, loss_fn, data = load(examples, task, len(names))
    init, step = ccl_jax.make_train_step(
        model.apply,
        ccl_jax.graphs.make("ring", len(names)),
        arguments.pop("algorithm", "tree-all-reduce"),
        learning_rate=optax.cosine_decay_schedule(0.01, arguments["steps"]),
        hyperparameters={"optimizer": arguments.pop("optimizer", "adam")},
        loss_fn=loss_fn,
        compression=arguments.pop("compression", None),
    )
    inputs, targets = data[names.index(name)]
    state = init(jax.jit(model.init)(jax.random.key(0), inputs[:1]), inputs[:1])

    def on_step(state, _):
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        print(
            int(state.step),
            time.monotonic(),
            pages * os.sysconf("SC_PAGE_SIZE"),
            file=log,
            flush=True,
        )
        while int(state.step) == arguments["steps"] - 10 and (folder / "pause").exists():
            time.sleep(0.05)

    with (folder / f"{name}.steps").open("w") as log:
        arguments |= {"sites": folder / "sites.toml", "name": name, "workdir": folder / name}
        arguments["trust_peers"] = True
        ccl_jax.train_at_site(
            step, state, (inputs, targets), batch_size=32, on_step=on_step, **arguments
        )


if __name__ == "__main__":
    main(*sys.argv[1:])
