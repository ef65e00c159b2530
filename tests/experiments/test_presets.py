"""Presets: the published settings by name, with what they cost, worked out by hand."""

from pathlib import Path

import pytest

from ccl_jax.runs import api
from ccl_jax.runs.reporting import console
from experiments import cifar10, cifar100, cli, digits, flops, fmnist, imagenet, imagenette, presets
from experiments._support import published, tuned_presets
from experiments._support.workload import CCL, STEP, prepare, step_gflop
from experiments.study import records

# Each dataset's command, and the model and augmentation of its published runs.
MAINS = {
    "cifar10": (cifar10, "resnet20", "flip-crop"),
    "cifar100": (cifar100, "resnet20", "flip-crop"),
    "fmnist": (fmnist, "lenet5", "none"),
    "imagenette": (imagenette, "mobilenetv2", "resized-crop-flip"),
    "imagenet": (imagenet, "resnet18", "resized-crop-flip"),
}


@pytest.mark.parametrize("name", presets.PRESETS)
def test_presets_are_published_settings(name):
    dataset, graph, alpha = name.split("/")
    main, model, augment = MAINS[dataset]
    _, config, _ = configured(f"--preset={name}", main=main)
    agents, topology, gamma = {
        "ring16": (16, "ring", 1.0),
        "ring32": (32, "ring", 1.0),
        "dyck32": (32, "dyck", 0.9),
        "torus32": (32, "circulant-torus", 0.9),
    }[graph]
    assert (config.agents, config.topology, config.gossip_rate) == (agents, topology, gamma)
    assert config.dataset == dataset and f"{config.alpha:g}" == alpha
    assert (config.lr, config.epochs, config.batch_size) == (0.1, 200, 32)
    assert (config.lambda_m, config.lambda_d, config.momentum) == (0.1, 0.1, 0.9)
    assert (config.model, config.augment) == (model, augment)


def test_the_cost_in_a_preset_by_hand():
    content = presets.describe("cifar10/ring16/0.1")
    # 50,000 / 16 = 3,125 images are 98 steps of 32; 272,474 parameters, 10 sums of 64, 10 counts.
    steps, bytes_a_step = 200 * 98, 2 * 4 * (272_474 + 10 * 64 + 10)
    assert f"{steps:,} steps" in content and f"{bytes_a_step:,} bytes per step to 2" in content


def test_the_arithmetic_in_a_preset_by_hand():
    settings = {setting.main: setting for setting in presets.SETTINGS}
    # LeNet-5, multiply-adds: 25 for each of 6 x 28 x 28 outputs, 150 for each of 16 x 10 x 10, and
    # three dense layers.
    multiply_adds = 25 * 6 * 784 + 150 * 16 * 100 + 400 * 120 + 120 * 84 + 84 * 10
    assert flops.forward("lenet5", 10, (28, 28, 1)) == 2 * multiply_adds
    assert presets.message_bytes(settings["fmnist"]) == 4 * (61_706 + 10 * 84 + 10)
    # The benchmark counts the same for a step: 98 of them are an epoch.
    gflop = 98 * step_gflop(prepare(STEP.replace(model="resnet20", devices=1, **CCL)))
    content = presets.describe("cifar10/ring16/0.1")
    assert "98 steps of 16 x 32 images, 50,176 including" in content
    assert f"{gflop:,.0f} GFLOP per epoch" in content


def test_only_the_commands_of_the_authors_are_attributed_to_them():
    assert len(set(presets.AUTHORS_COMMANDS) & presets.PRESETS.keys()) == 6
    assert "contain this run. Add --seed=123" in presets.describe("fmnist/ring16/0.01")
    assert "do not contain this run" in presets.describe("fmnist/ring16/0.1")


def configured(*argv, main=cifar10):
    seen = []
    code = cli.run_main(
        lambda config, given: seen.append((config, given)), main.DEFAULTS, "", ("main", *argv)
    )
    return code, *(seen[0] if seen else (None, None))


def test_the_remedy_in_a_preset_has_records():
    content = presets.describe("fmnist/ring16/0.01")
    assert "--lambda_m=0.01 --lambda_d=0.01 --lr=0.03 all five runs of 100 epochs" in content
    file = Path(__file__).parents[2] / "experiments/results/claim-fmnist/runs.jsonl"
    wanted = {"alpha": 0.01, "epochs": 100, "lambda_m": 0.01, "lambda_d": 0.01, "lr": 0.03}
    runs = [run for run in records.read(file) if run["settings"] | wanted == run["settings"]]
    assert [run["status"] for run in runs] == 5 * ["done"]


def test_flags_beside_a_preset_are_stronger_in_any_order():
    assert len(presets.PRESETS) == 40
    for argv in (
        ("--preset=dyck32/0.01", "--lr=0.3"),
        ("--lr=0.3", "--preset=cifar10/dyck32/0.01"),
    ):
        code, config, given = configured(*argv)
        assert code == 0 and (config.lr, config.agents, config.alpha) == (0.3, 32, 0.01)
        assert {"lr", "topology", "algorithm"} <= given and "seed" not in given


@pytest.mark.parametrize(
    ("algorithm", "momentum", "weight_decay", "gossip_rate"),
    [("dsgdm-n", 0.9, 1e-4, 0.9), ("dsgd", None, 1e-4, 0.9), ("gut", None, None, 0.9)],
)
def test_another_method_takes_what_it_has(algorithm, momentum, weight_decay, gossip_rate):
    _, config, _ = configured("--preset=dyck32/0.1", f"--algorithm={algorithm}")
    taken = config.momentum, config.weight_decay, config.gossip_rate
    assert taken == (momentum, weight_decay, gossip_rate)
    api.check_settings(config)
    _, config, _ = configured("--preset=dyck32/0.1", f"--algorithm={algorithm}", "--momentum=0.5")
    assert config.momentum == 0.5  # What is given is not left out.


@pytest.mark.parametrize(
    "name, said",
    [
        ("ring17/0.1", "did you mean 'cifar10/ring16/0.1'"),
        ("fmnist/ring16/0.1", "Run it with python -m experiments.fmnist"),
    ],
)
def test_an_unknown_preset_is_one_line(name, said, capsys):
    assert configured(f"--preset={name}")[0] == 2
    error = capsys.readouterr().err
    assert said in error and error.count("\n") == 1


def test_a_quick_one_for_each_main_that_is_told_of_it():
    for name in console.HAVE_QUICK:
        assert presets.load("quick", name)["train_samples"] == (
            None if name == "imagenette" else 10_000
        )
    _, config, _ = configured("--preset=quick", "--epochs=3", "--algorithm=dsgd")
    assert (config.model, config.epochs, config.algorithm) == ("lenet5", 3, "dsgd")
    assert config.train_samples == 10_000


@pytest.mark.parametrize("given, samples", [((), None), (("--train_samples=500",), 500)])
def test_the_size_of_a_preset_is_not_asked_of_own_images(given, samples):
    _, config, _ = configured("--preset=quick", "--dataset=folder", *given)
    assert (config.train_samples, config.model) == (samples, "lenet5")


def test_a_main_without_presets_says_so(capsys):
    argv = ("main", "--preset=ring16/0.1")
    assert cli.run_main(lambda *_: None, digits.DEFAULTS, "", argv) == 2
    assert "for digits. Pass --preset=recommended" in capsys.readouterr().err


def test_the_main_lists_and_describes(capsys):
    assert presets.main(["presets"]) == 0
    lines = capsys.readouterr().out.splitlines()
    expected = ["quick", *tuned_presets.names(), *presets.PRESETS, *published.names()]
    assert [line.split()[0] for line in lines] == expected
    assert [line for line in lines if "fmnist-ring16-0.1/qg-dsgdm" in line] == [
        "dpa2026/fmnist-ring16-0.1/qg-dsgdm                     89.72 ± 0.23"
    ]
    assert presets.main(["presets", "--preset=fmnist/ring16/0.01"]) == 0
    text = capsys.readouterr().out
    assert (
        "python -m experiments.fmnist --preset=ring16/0.01" in text and "no normalisation" in text
    )
    assert presets.main(["presets", "--preset=mnist"]) == 2
    assert presets.main(["presets", "--preset=ring16/0.01"]) == 2
    assert "Pass --preset=cifar10/ring16/0.01" in capsys.readouterr().err
