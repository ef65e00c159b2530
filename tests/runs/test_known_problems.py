"""Settings that are known to go wrong are said before the run, others are not."""

import pytest

from ccl_jax import prepare
from ccl_jax.runs import trainer
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import _procedure
from ccl_jax.runs.preparation.python_objects import Objects
from ccl_jax.training import known_problems
from experiments import cifar10, cli


def procedure_of(config):
    """Unlike `prepare`, this needs no data that suit the model."""
    return _procedure.make_procedure(config, Objects(), _procedure.Facts())


def of_settings(config):
    return list(known_problems.of_settings(procedure_of(config).choices))


def of_graph(config):
    built = procedure_of(config)
    return known_problems.of_graph(built.choices, built.algorithm, built.network.topology)


@pytest.mark.parametrize(
    "chosen, said",
    [
        ({"model": "lenet5", "lambda_m": 0.1}, True),
        ({"model": "resnet20", "norm": "none", "lambda_m": 1.0}, True),
        ({"model": "digits-cnn", "norm": "none", "lambda_m": 1.0}, True),
        ({"model": "digits-cnn", "norm": "none", "lambda_m": 0.1}, False),
        ({"model": "digits-cnn", "lambda_m": 1.0}, False),
        ({"model": "lenet5", "lambda_m": 0.1, "distance": "huber"}, False),
        ({"model": "lenet5", "lambda_m": 0.01}, False),
        ({"model": "resnet20", "lambda_m": 0.1}, False),
        ({"model": "lenet5", "lambda_m": 0.0, "lambda_d": 1.0}, False),
    ],
)
def test_a_weight_at_which_runs_have_diverged_is_said(chosen, said):
    notes = of_settings(Config(**chosen))
    assert len(notes) == said
    assert all("lambda_m is" in note and "Use --norm=evonorm" in note for note in notes)


@pytest.mark.parametrize(
    "chosen, said",
    [
        ({"algorithm": "edm", "compression": "top-k:0.1", "gossip_rate": 0.1}, True),
        ({"algorithm": "edm", "compression": "top-k:0.3", "gossip_rate": 0.5}, False),
        ({"algorithm": "ed", "compression": "top-k:0.3"}, False),
        ({"algorithm": "ed", "compression": "top-k:0.1"}, True),
        ({"algorithm": "exact-diffusion", "compression": "top-k:0.1"}, True),
        ({"algorithm": "nids", "compression": "top-k:0.1"}, True),
        ({"algorithm": "nids", "compression": "top-k:0.3"}, False),
        ({"algorithm": "edm", "compression": "int8", "weights": "lazy"}, False),
        ({"algorithm": "led", "compression": "top-k:0.1", "gossip_rate": 0.1}, False),
    ],
)
def test_corrections_of_what_top_k_leaves_out_are_said_to_be_unstable(chosen, said):
    notes = of_settings(Config(**{"model": "digits-cnn"} | chosen))
    assert len(notes) == said and all("led or beer" in note for note in notes)


@pytest.mark.parametrize(
    "chosen, said",
    [
        ({"lambda_m": 0.01}, True),
        ({"lambda_d": 0.01}, True),
        ({"lambda_m": 0.01, "distance": "huber"}, False),
        ({"lambda_m": 0.1, "model": "resnet20"}, False),
        ({}, False),
    ],
)
def test_ccl_with_relayed_models_is_said_to_be_unstable(chosen, said):
    relayed = {"model": "lenet5", "algorithm": "relaysgd", "topology": "chain"}
    notes = of_settings(Config(**relayed | chosen))
    assert len(notes) == said
    assert all("with RelaySGD" in note and "at weights of 0.01 or more" in note for note in notes)


@pytest.mark.parametrize(("weight_decay", "said"), [(19.0, True), (9.0, False), (None, False)])
def test_a_weight_decay_that_overshoots_is_said(weight_decay, said):
    notes = of_settings(Config(model="digits-cnn", lr=0.1, weight_decay=weight_decay))
    assert len(notes) == said and all("far below 10." in note for note in notes)


def test_a_folder_is_not_replaced_by_the_default_dataset(tmp_path):
    with pytest.raises(ValueError, match='dataset="folder"'):
        prepare(Config(data_dir=str(tmp_path)))


@pytest.mark.parametrize(
    "chosen, said",
    [
        ({"drop_burst": 3.0}, ["--drop_burst"]),
        ({"drop_burst": 3.0, "drop_one_way": True}, ["--drop_burst and --drop_one_way"]),
        ({"drop_burst": 3.0, "drop": 0.1}, []),
        ({"offline": "0.1:20"}, []),
    ],
)
def test_settings_of_failing_links_without_failures_are_said(chosen, said):
    notes = of_settings(Config(**chosen))
    assert [
        note.partition(" so ")[2].partition(" will have no effect")[0] for note in notes
    ] == said


@pytest.mark.parametrize(
    "chosen, said",
    [
        ({}, False),
        ({"topology": "torus"}, True),
        ({"topology": "torus", "weights": "lazy"}, False),
        ({"topology": "torus", "gossip_rate": 0.7}, False),
        ({"topology": "torus", "gossip_steps": 2}, False),
        ({"topology": "torus", "algorithm": "dsgdm-n"}, False),
        ({"topology": "dyck", "agents": 32, "algorithm": "qg-gutm"}, True),
        ({"algorithm": "gut", "gossip_rate": 0.5}, True),
        ({"gossip_rate": 0.5}, False),
        ({"topology": "one-peer-exponential"}, True),
        ({"topology": "one-peer-exponential", "algorithm": "decentlam"}, True),
    ],
)
def test_graphs_on_which_a_method_drives_agents_apart_are_said(chosen, said):
    config = Config(**{"algorithm": "qg-dsgdm-n", "agents": 16, "weights": "uniform"} | chosen)
    notes = of_graph(config)
    assert len(notes) == said and all("another algorithm" in note for note in notes)
    # The weights of the one-peer graph are already lazy.
    assert all(("--weights=lazy" in note) == ("one-peer" not in note) for note in notes)


@pytest.mark.parametrize(
    "chosen, said",
    [
        # The hub has 16 of 16 + 15 * 2 voices: 0.35, and the average is 1/16.
        ({"topology": "star", "weights": "uniform"}, "5.6 times"),
        ({"topology": "star"}, None),
        ({"topology": "chain"}, None),
        ({"topology": "star", "algorithm": "fedavg"}, None),
    ],
)
def test_an_agent_whose_data_count_more_is_said(chosen, said):
    notes = of_graph(Config(**{"algorithm": "dsgdm-n", "agents": 16} | chosen))
    assert [said in note for note in notes] == ([True] if said else [])


@pytest.mark.parametrize(
    ("chosen", "remedy"),
    [
        ({"norm": "batch", "algorithm": "tree-all-reduce"}, "--norm=group"),
        ({"norm": "batch"}, "--norm=group"),
        ({"norm": "batch", "alpha": 100.0}, None),
        ({"norm": "batch", "algorithm": "isolated"}, None),
        ({"algorithm": "all-reduce"}, None),
        ({"algorithm": "all-reduce", "quantity_alpha": 0.3}, "--algorithm=tree-all-reduce"),
    ],
)
def test_problems_of_agents_with_different_data(chosen, remedy):
    notes = trainer.notes(prepare(Config(**{"agents": 8, "alpha": 0.01} | chosen)))
    assert [remedy in note for note in notes] == ([True] if remedy else [])


@pytest.mark.parametrize(("flags", "lr"), [((), 0.001), (("--lr=0.1",), 0.1)])
def test_a_command_fine_tunes_at_a_rate_that_keeps_the_features(flags, lr):
    rates, argv = [], ["cifar10", "--model=hub:a/b", "--train=lora:8:1", *flags]
    assert cli.run_main(lambda config, _: rates.append(config.lr), cifar10.DEFAULTS, "", argv) == 0
    assert rates == [lr]
