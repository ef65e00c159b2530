"""Mistakes in a user's own method, loss, graph or file: one line that says which, and where."""

import sys

import networkx as nx
import numpy as np
import pytest

from ccl_jax import graphs, losses
from experiments import extensions
from tests.support import tiny_main
from tests.support.messages import assert_mentions

METHOD = """
import jax, jax.numpy as jnp
from ccl_jax import algorithms

@algorithms.register("own-m", summary="x", reference="x", capabilities=algorithms.base.GOSSIP)
def own(*, momentum=0.9):
    base = algorithms.create("dsgdm-n")
    return algorithms.Algorithm(base.init, COMMUNICATE, UPDATE)
"""
LOSS = """
import jax.numpy as jnp
from ccl_jax.losses import base

@base.register("own-l", NEEDS summary="x", reference="x")
def own(own, heard, distance):
    return RETURN
"""


@pytest.fixture
def run(tmp_path, capsys, registries):
    """Runs a file of one's own; what it says on stderr, with the exit code."""

    def run(text, *flags):
        file = tmp_path / "mine.py"
        file.write_text(text)
        given = [f"--extension={file}", f"--workdir={tmp_path / 'run'}", "--epochs=1", *flags]
        code = tiny_main.main(["digits", *given, "--quiet", "--nofigures"])
        said = [line for line in capsys.readouterr().err.splitlines() if "error: " in line]
        assert len(said) == 1
        return said[0], code

    return run


@pytest.mark.parametrize(
    ("communicate", "said"),
    [
        ("lambda *a: a", "returns 4 values; it must return"),
        ("lambda p, s, t: (p, s, None)", "must accept the arguments (params, state, talk, lr)"),
        ("lambda p, s, t, lr: (p, s, p)", "returns dict as models. It must return the message"),
        (
            "lambda p, s, t, lr: (t.send('params', p), s, None)",
            "returns eval_params.own['Dense_0']['bias'] as float32",
        ),
        (
            "lambda p, s, t, lr: ((p, p), s, None)",
            "returns 2 values as eval_params. Return only the parameters",
        ),
        (
            "lambda p, s, t, lr: (None, s, None)",
            "eval_params['Dense_0']['bias'] as nothing, but params has float32[3, 6]",
        ),
        (
            "lambda p, s, t, lr: (t.gather(t.send('params', p)), s, None)",
            "returns eval_params['Dense_0']['bias'] as float32[3, 2, 6]",
        ),
        (
            "lambda p, s, t, lr: (p, s, t.send('both', (p, p)))",
            "returns models[0]['Dense_0']['bias'] as float32[3, 6]",
        ),
        ("lambda p, s, t, lr: p.nothing", "mine.py, line 8, in <lambda>: Attrib"),
    ],
)
def test_how_a_method_communicates(communicate, said, run):
    text = METHOD.replace("COMMUNICATE", communicate).replace("UPDATE", "base.update")
    line, code = run(text, "--algorithm=own-m", "--devices=1")
    assert said in line and code == 2


@pytest.mark.parametrize(
    ("update", "said"),
    [
        ("lambda *a: None", "returns NoneType; it must"),
        ("lambda g, p, s, t, lr: (p, {'a': s})", "returns the state"),
        (
            "lambda g, p, s, t, lr: (jax.tree.map(lambda x: x[..., None], p), s)",
            "Its shape and dtype must not change",
        ),
        (
            "lambda g, p, s, t, lr: (jax.tree.map(lambda x: x.astype(jnp.bfloat16), p), s)",
            "returns params['Dense_0']['bias'] as bfloat16[",
        ),
        ("lambda *a: base.update(*a)[::-1]", "returns (state, params), and not (params, state)"),
        (
            "lambda g, p, s, t, lr: ({**p, 'a': lr}, s)",
            "returns the params with a new leaf float32[] at ['a']. Its structure",
        ),
        ("3", "update of own-m is 3; it must be a function"),
    ],
)
def test_how_a_method_updates(update, said, run):
    text = METHOD.replace("COMMUNICATE", "base.communicate").replace("UPDATE", update)
    line, code = run(text, "--algorithm=own-m", "--devices=1")
    assert "update of" in line and said in line and code == 2


@pytest.mark.parametrize(
    ("init", "said"),
    [
        (
            "lambda params: 0",
            "init of own-m must accept the arguments (params, talk), but its signature does not match",
        ),
        (
            "lambda params, talk: {'a': 'text'}",
            "returns state['a'] as str. State leaves must be numeric",
        ),
        (
            "lambda params, talk: jax.random.key(0)",
            "returns state as key<fry>[]. State leaves must be n",
        ),
        (
            "lambda params, talk: jnp.zeros(7)",
            "as float32[7]. State leaves must be numeric scalars or arrays of shape [",
        ),
    ],
)
def test_how_a_method_begins(init, said, run):
    text = METHOD.replace("base.init", init).replace("COMMUNICATE, UPDATE", "*base[1:3]")
    line, code = run(text, "--algorithm=own-m", "--devices=1")
    assert said in line and code == 2


def test_a_hyper_parameter_without_a_default(run):
    line, code = run(METHOD.replace("momentum=0.9", "momentum"), "--algorithm=own-m")
    assert code == 2
    assert_mentions(line, "line 5", "own-m", "no default", "momentum=VALUE")


def test_what_builds_a_method(run):
    text = METHOD.replace("return algorithms.Algorithm(base.init, COMMUNICATE, UPDATE)", "return 3")
    line, code = run(text, "--algorithm=own-m")
    assert code == 2
    assert_mentions(line, "own-m", "returns int", "Algorithm")


@pytest.mark.slow_except(
    "-own.features.sum(axis=1)-feature loss own-l returns float32[64]; it must return a"
)
@pytest.mark.parametrize(
    ("needs", "value", "said"),
    [
        (
            "",
            "own.features.sum(axis=1)",
            "feature loss own-l returns float32[64]; it must return a",
        ),
        ("", "None", "feature loss own-l returns None; it must return a floating-point scalar"),
        ("", "own.labels.sum()", "returns int32[]; it must return a floating-point scalar"),
        (
            "memory=lambda own: (jnp.zeros(2),),",
            "own.features.sum()",
            "must return (scalar, memory)",
        ),
        ("needs='class_sums',", "0.0", "is the string 'class_sums'. Pass a tuple: ("),
        ("", "heard['class_sums']", "mine.py, line 7, in own: KeyError: 'class_sums'"),
        ("memory=lambda own: 'a',", "0.0, 0", "memory of feature loss own-l contains str"),
        ("memory=lambda own: 0.0,", "0.0, own", "returns the memory.features float32["),
        ("memory=lambda: 0.0,", "0.0, 0.0", "own-l must accept the arguments (own)"),
    ],
)
def test_a_loss(needs, value, said, run):
    text = LOSS.replace("NEEDS", needs).replace("RETURN", value)
    flags = ("--algorithm=dsgd", "--feature_loss=own-l:1", "--batch_size=64")
    line, code = run(text, *flags)
    assert said in line and code == 2


def test_what_a_loss_is_given(run):
    text = LOSS.replace("NEEDS", "").replace("RETURN", "0.0").replace(", distance)", ")")
    line, code = run(text, "--algorithm=dsgd", "--feature_loss=own-l:1")
    assert_mentions(line, "own-l", "(own, received, distance)", "too many")
    assert code == 2
    line, code = run(text.replace("heard)", "heard, distance, heat)"), "--algorithm=dsgd")
    assert code == 2
    assert_mentions(line, "own-l", "no default", "heat=VALUE")


def test_a_loss_that_is_not_finite_is_what_is_blamed(run):
    text = LOSS.replace("NEEDS", "").replace("RETURN", "own.features.mean() * jnp.nan")
    line, code = run(text, "--algorithm=dsgd", "--feature_loss=own-l:1")
    assert_mentions(line, "cross-entropy is finite", "check the own-l", "--lr")
    assert code == 1


def test_a_derivative_that_is_not_finite_is_what_is_blamed(run):
    text = LOSS.replace("NEEDS", "").replace("RETURN", "jnp.linalg.norm(0 * own.features)")
    line, code = run(text, "--algorithm=dsgd", "--feature_loss=own-l:1")
    assert "the gradient is no longer finite at step 1, agent 0" in line
    assert_mentions(line, "own-l loss 0", "gradient norm nan", "derivative")
    assert code == 1


@pytest.mark.slow
def test_a_run_does_not_resume_with_an_edited_extension(run, tmp_path, capsys):
    file = tmp_path / "mine.py"
    flags = ["--algorithm=dsgd", "--feature_loss=own-l:1", f"--extension={file}", "--nofigures"]
    for k, more in enumerate(([], ["--epochs=3", "--resume"])):
        file.write_text(LOSS.replace("NEEDS", "").replace("RETURN", f"own.features.mean() * {k}"))
        capsys.readouterr()
        given = [f"--workdir={tmp_path / 'own'}", "--epochs=2", *flags, *more]
        assert tiny_main.main(["digits", *given]) == (2 if more else 0)
        said = capsys.readouterr().err
        assert ("(mine.py), so resuming would mix two methods" in said) == bool(more)
        del losses.REGISTRY["own-l"]
        extensions.LOADED.clear()


@pytest.mark.parametrize(
    ("value", "said"),
    [
        ("np.ones((2, 2))", "own-g returns float64[2, 2]; it must return a"),
        ("nx.cycle_graph(agents)", "own-g returns Graph; it must return a matrix"),
        (
            "0.5 * nx.to_numpy_array(nx.cycle_graph(agents))",
            "returns 0.5; it must return whole numbers of edges",
        ),
        ("np.full((agents, agents), np.nan)", "own-g returns nan; it must return"),
        ("[[1], [2, 3]]", "The builder of topology own-g returns list; it must return a matrix"),
        ("nx.random_regular_graph(3, 5)", "mine.py, line 6, in own: NetworkXError: "),
    ],
)
def test_a_graph(value, said, run):
    text = """
import networkx as nx, numpy as np
from ccl_jax.graphs import GRAPHS, Graph

def own(agents):
    return VALUE

GRAPHS["own-g"] = Graph("own-g", "x", own)
"""
    line, code = run(text.replace("VALUE", value), "--algorithm=dsgd", "--topology=own-g")
    assert said in line and code == 2


def test_what_a_graph_is_given(run):
    text = """
from ccl_jax.graphs import GRAPHS, Graph, make

GRAPHS["own-g"] = Graph("own-g", "x", lambda: None)
"""
    line, code = run(text, "--algorithm=dsgd", "--topology=own-g")
    assert_mentions(line, "own-g", "number of agents")
    assert code == 2


@pytest.mark.parametrize(
    ("returned", "said"),
    [
        ("logits", "Own returns float32[8, 10]; a model must return (features, logits)"),
        ("(logits, images)", "Own returns logits float32[8, 64]; a model must return"),
        ("(images, nn.Dense(3)(images))", "Own returns logits float32[8, 3]; a model must return"),
        ("(images, logits.argmax(-1))", "Own returns logits int32[8]; a model must return (f"),
        ("(images[..., None], logits)", "Own returns features float32[8, 64, 1]"),
        ("nn.Conv(16)(images), images", "mine.py, line 13"),
    ],
)
def test_a_model(returned, said, run):
    text = f"""
from flax import linen as nn
from ccl_jax import models

class Own(nn.Module):
    num_classes: int
    dtype: object

    @nn.compact
    def __call__(self, images):
        images = images.reshape(len(images), -1)
        logits = nn.Dense(self.num_classes)(images)
        return {returned}

models.MODELS["own-net"] = Own
"""
    line, code = run(text, "--algorithm=dsgd", "--model=own-net", "--batch_size=8")
    assert said in line and code == 2


def test_a_line_is_said_once(tmp_path, registries):
    """As where a study puts its name before an error."""
    file = tmp_path / "mine.py"
    file.write_text("def fail():\n    raise ValueError('no')\n")
    extensions.load(str(file))
    (module,) = (each for each in sys.modules.values() if getattr(each, "__file__", 0) == str(file))
    with pytest.raises(ValueError) as outer:
        try:
            module.fail()
        except ValueError as error:
            raise ValueError(f"a study: {extensions.blame(error)}") from error
    assert extensions.blame(outer.value) == f"a study: {file}, line 2, in fail: no"


def test_a_graph_may_have_floats_and_edges_to_oneself(monkeypatch):
    loops = lambda n: nx.to_numpy_array(nx.cycle_graph(n)) + np.eye(n)
    monkeypatch.setitem(graphs.GRAPHS, "own-g", graphs.Graph("own-g", "x", loops))
    np.testing.assert_array_equal(graphs.make("own-g", 5).weights, graphs.make("ring", 5).weights)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("\nx = (", "mine.py, line 2: "),
        ("eval('1 +')", "mine.py, line 1: SyntaxError: invalid syntax"),
        ("raise KeyError", "mine.py, line 1: KeyError"),
        ("import nothing_of_this_name", "mine.py, line 1: ModuleNotFoundError: No module named"),
        ("\n\nint('twelve')", "mine.py, line 3: invalid literal for int()"),
        ("raise SystemExit(0)", "mine.py exits when it is imported. Move its script code"),
    ],
)
def test_a_file(text, said, run):
    line, code = run(text)
    assert said in line and code == 2


def test_a_file_beside_ones_own(run, tmp_path):
    (tmp_path / "beside_own.py").write_text("def half(x):\n    return x / 0\n")
    try:
        line, code = run("from beside_own import half\n\nhalf(1)")
    finally:
        sys.modules.pop("beside_own", None)
    assert (
        "beside_own.py, line 2, in half: ZeroDivisionError: division by zero" in line and code == 2
    )
