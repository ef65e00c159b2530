"""The task "text", with tiny random models. CI runs this file in its environment with PyTorch."""

import json
import shutil
import subprocess
import sys

import jax
import numpy as np
import pandas as pd
import pytest

import ccl_jax
from ccl_jax.runs import api
from ccl_jax.runs.adapters.tasks import _earlier_model
from experiments import cli, export, predict, train
from experiments.study import command as study

pytest.importorskip("torchax")

import peft
import torch
import transformers

from ccl_jax.tasks.tabular.preprocessing import Label
from ccl_jax.tasks.text import Setup, adapters, model

TOPICS = {"art": "paint song", "money": "bank coin", "sport": "ball goal"}
WORDS = ["[PAD]", "[UNK]", "[END]", "the", "a", *" ".join(TOPICS.values()).split()]
TEXTS = ["the ball", "a bank the coin a a", "song"]
LENGTH = 8

# Large weights make the outputs depend clearly on the inputs.
_COMMON = {"vocab_size": len(WORDS), "initializer_range": 0.3, "max_position_embeddings": 16}
_SIZES = {"hidden_size": 16, "num_attention_heads": 2, "num_hidden_layers": 1}


def save_model(folder, kind="bert", **changes):
    """Saves a model without a classifier, and a tokenizer that has no padding token for a decoder."""
    import tokenizers

    is_decoder = kind in ("gpt2", "llama")
    sizes = _COMMON | _SIZES | {"hidden_dim" if kind == "distilbert" else "intermediate_size": 16}
    sizes = {name: x for name, x in (sizes | changes).items() if x is not None}
    config = transformers.AutoConfig.for_model(kind, **sizes)
    torch.manual_seed(0)
    loader = transformers.AutoModelForCausalLM if is_decoder else transformers.AutoModel
    loader.from_config(config).save_pretrained(folder)
    vocabulary = {word: number for number, word in enumerate(WORDS)}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "[UNK]"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    special = {"eos_token": "[END]"} if is_decoder else {"pad_token": "[PAD]"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=words, **special).save_pretrained(folder)
    return f"hub:{folder}"


def table(topics=tuple(TOPICS), rows=60, seed=0):
    rng = np.random.default_rng(seed)
    labels = np.resize(topics, rows)
    texts = [
        " ".join([*rng.choice(TOPICS[x].split(), 3), *rng.choice(["the", "a"], rng.integers(4))])
        for x in labels
    ]
    return pd.DataFrame({"topic": labels, "text": texts})


def tokens(texts, end=()):
    rows = [[*map(WORDS.index, text.split()), *end] for text in texts]
    mask = np.arange(LENGTH) < np.array([[len(row)] for row in rows])
    ids = np.array([row + [2 if end else 0] * (LENGTH - len(row)) for row in rows])
    return {"input_ids": ids.astype(np.int32), "attention_mask": mask.astype(np.int32)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("text")
    for kind in ("bert", "gpt2"):
        save_model(folder / kind, kind)
    table().to_csv(folder / "news.csv", index=False)
    return folder


def settings(folder, kind="bert", **changes):
    return {
        "task": "text",
        "model": f"hub:{folder / kind}",
        "data_dir": str(folder / "news.csv"),
        "text_column": "text",
        "label_column": "topic" if kind == "bert" else None,
        "max_length": LENGTH,
        "agents": 2,
        "devices": 1,
        "figures": False,
    } | changes


def flags(settings):
    return [f"--{name}={value}" for name, value in settings.items() if value is not None]


def command(settings):
    return cli.run_main(train.main, train.DEFAULTS, None, ["train", *flags(settings)])


@pytest.fixture(scope="module")
def classifier(folder):
    ccl = {"algorithm": "adam", "lambda_m": 0.1, "lambda_d": 0.1, "partition": "dirichlet"}
    assert command(settings(folder, **ccl, alpha=1, epochs=10, workdir=folder / "classifier")) == 0
    return ccl_jax.load_run(folder / "classifier")


@pytest.fixture(scope="module")
def language_model(folder):
    private = {"dp_epsilon": 1, "epochs": 1, "train": "lora-ab:2"}
    assert command(settings(folder, "gpt2", **private, workdir=folder / "language")) == 0
    return ccl_jax.load_run(folder / "language")


def test_a_classifier_learns_with_ccl_and_predicts_from_raw_texts(classifier, tmp_path, capsys):
    assert classifier.row["model_variant_loss"] > 0 and classifier.row["data_variant_loss"] > 0
    assert classifier.config.lr == 0.01
    new = table(seed=1)
    new.loc[3, "text"] = "paint " * 20
    new.to_csv(tmp_path / "new.csv", index=False)
    given = [f"--inputs={tmp_path}/new.csv", f"--output={tmp_path}/out.csv"]
    assert predict.main(["predict", f"--run={classifier.directory}", *given]) == 0
    printed, written = capsys.readouterr(), pd.read_csv(tmp_path / "out.csv")
    accuracy = (written["prediction"] == new["topic"]).mean()
    assert accuracy > 0.8 and f"{100 * accuracy:.1f}" in printed.out
    assert "1 of 60 texts are truncated" in printed.err and "row 5 of" in printed.err
    np.testing.assert_allclose(classifier.predict(new[:3]), written.iloc[:3, 2:], atol=1e-6)


def test_a_private_language_model_has_the_loss_of_transformers(language_model):
    assert language_model.privacy.private
    module, _ = model.build(language_model.text)
    params = language_model.consensus["params"]
    module.load_state_dict({k: torch.tensor(np.array(x)) for k, x in params.items()}, strict=False)
    unpadded = [torch.tensor([[*map(WORDS.index, text.split()), 2]]) for text in TEXTS]
    expected = [module.eval()(ids, labels=ids).loss.item() for ids in unpadded]
    losses = language_model.predict(pd.DataFrame({"text": TEXTS}))
    np.testing.assert_allclose(losses, expected, rtol=1e-5)


def test_padding_does_not_enter_the_features(language_model):
    inputs = tokens(TEXTS, end=[2])
    shorter = {name: x[:1, :3] for name, x in inputs.items()}
    features = [language_model.predict(x)[0][0] for x in (inputs, shorter)]
    np.testing.assert_allclose(*features, atol=1e-5)


def test_peft_gives_the_same_logits_without_jax(classifier, language_model, tmp_path, capsys):
    programs, expected = [], []
    for run in (classifier, language_model):
        assert export.main(["export", f"--run={run.directory}", "--format=pretrained"]) == 0
        programs.append(capsys.readouterr().out.partition("list of texts:\n")[2])
        expected.append(run.predict(tokens(TEXTS))[1])
    label = Label("topic", tuple(TOPICS))
    for kind, trained in (("distilbert", "lora:2:1"), ("llama", "lora:2"), ("gpt2", "last:1")):
        name = save_model(tmp_path / kind, kind, num_hidden_layers=2)
        setup, rng = Setup("text", LENGTH, label, name, trained), np.random.default_rng(0)
        functions, params, _ = model.init(setup, jax.random.key(0))
        params = {k: 0.3 * rng.standard_normal(x.shape, np.float32) for k, x in params.items()}
        adapters.write(tmp_path / f"{kind}.out", setup, params, hides_path=False)
        programs.append(adapters.usage(tmp_path / f"{kind}.out", setup).partition("\n")[2])
        inputs = tokens(TEXTS)
        if kind != "distilbert":
            inputs["input_ids"][inputs["attention_mask"] == 0] = 2
        expected.append(functions.evaluate(params, {}, inputs)[1])
    first = f"import sys, numpy; sys.modules['jax'] = None; texts = {TEXTS}\n"
    saved = (f"{x}\nnumpy.save('{k}.npy', logits.detach())\n" for k, x in enumerate(programs))
    subprocess.run([sys.executable, "-c", first + "".join(saved)], cwd=tmp_path, check=True)
    for number, ours in enumerate(map(np.asarray, expected)):
        theirs = np.load(tmp_path / f"{number}.npy")
        if theirs.ndim == 3:
            is_token = tokens(TEXTS)["attention_mask"][:, :6] > 0
            ours, theirs = ours[:, :6][is_token], theirs[is_token]
        np.testing.assert_allclose(ours, theirs, atol=1e-4)  # Rounding in float32.
    files = list((language_model.directory / "export").rglob("*.*[!d]"))
    assert len({file.stat().st_mode for file in files}) == 1
    assert not any(str(language_model.directory.parent).encode() in x.read_bytes() for x in files)


def test_a_run_starts_from_an_adapter_of_peft(folder, tmp_path):
    base = transformers.AutoModelForSequenceClassification.from_pretrained(
        folder / "bert", num_labels=3
    )
    options = {"r": 8, "lora_alpha": 3, "use_rslora": True, "init_lora_weights": False}
    module = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", **options)).eval()
    module.save_pretrained(tmp_path / "adapter")
    given = {"init_from": tmp_path / "adapter", "lr": 1e-12, "epochs": 1, "workdir": tmp_path / "a"}
    assert command(settings(folder, **given)) == 0
    shutil.rmtree(tmp_path / "adapter")
    inputs = tokens(TEXTS)
    expected = module(**{k: torch.tensor(x) for k, x in inputs.items()}).logits.detach()
    model._converted.cache_clear()  # As in another process, which must find the same frozen weights.
    logits = ccl_jax.load_run(tmp_path / "a").predict(inputs)[1]
    np.testing.assert_allclose(logits, expected, atol=1e-5)


@pytest.mark.parametrize("kind", ["roberta", "mpnet"])
def test_a_classifier_of_several_layers_is_initialized_exported_and_read(kind, tmp_path):
    name = save_model(tmp_path / kind, kind, pad_token_id=0)
    setup = Setup("text", LENGTH, Label("topic", tuple(TOPICS)), name, "lora:2")
    functions, params, _ = model.init(setup, jax.random.key(0))
    assert [x.any() for k, x in params.items() if "classifier" in k and x.ndim == 2] == [True] * 2
    adapters.write(tmp_path / "adapter", setup, params, hides_path=False)
    jax.tree.map(np.testing.assert_array_equal, adapters.read(tmp_path / "adapter")[0], params)
    base = transformers.AutoModelForSequenceClassification.from_pretrained(
        tmp_path / kind, num_labels=3
    )
    module = peft.PeftModel.from_pretrained(base, tmp_path / "adapter", torch_device="cpu")
    inputs = tokens(TEXTS)
    expected = module(**{k: torch.tensor(x) for k, x in inputs.items()}).logits.detach()
    features, logits = functions.evaluate(params, {}, inputs)
    assert features.shape == (3, 16)
    np.testing.assert_allclose(logits, expected, atol=1e-6)


def test_an_export_is_refused_for_other_classes_or_another_rank(classifier, folder, tmp_path):
    path = export.export(classifier, "pretrained", path=tmp_path / "adapter")
    run = ccl_jax.prepare(ccl_jax.Config(**settings(folder, workdir=str(tmp_path / "run"))))
    request = api.make_request(run.config.replace(init_from=str(path)), run.directory)
    variables, dataset = classifier.consensus, run.dataset
    loaded = _earlier_model.load(request, variables, dataset)
    jax.tree.map(np.testing.assert_array_equal, loaded, variables)
    smaller = jax.tree.map(lambda x: x[:2], variables)
    with pytest.raises(ValueError, match="Pass the --model and --train"):
        _earlier_model.load(request, smaller, dataset)
    (tmp_path / "adapter.json").write_text(json.dumps({"classes": ["money", "art", "sport"]}))
    with pytest.raises(ValueError, match="--class_names=money,art,sport"):
        _earlier_model.load(request, variables, dataset)


def test_a_run_refuses_a_changed_model(classifier, tmp_path):
    shutil.copytree(classifier.directory, tmp_path / "run")
    stored = json.loads((tmp_path / "run/config.json").read_text())
    stored["model"] = save_model(tmp_path / "other", initializer_range=0.2)
    (tmp_path / "run/config.json").write_text(json.dumps(stored))
    with pytest.raises(ValueError, match="weights have changed"):
        ccl_jax.load_run(tmp_path / "run")


def test_code_in_a_repository_is_never_run(folder, tmp_path, capsys):
    shutil.copytree(folder / "bert", tmp_path / "bert")
    (tmp_path / "bert/own.py").write_text(f"open({str(tmp_path / 'was-run')!r}, 'w')")
    described = {"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}
    (tmp_path / "bert/config.json").write_text(json.dumps(described))
    assert command(settings(folder, model=f"hub:{tmp_path}/bert", workdir=tmp_path / "run")) == 2
    assert "which is never run" in capsys.readouterr().err
    assert not (tmp_path / "was-run").exists()


def test_an_encoder_is_not_trained_as_a_language_model(folder, tmp_path):
    name = save_model(tmp_path)
    config = transformers.AutoConfig.from_pretrained(tmp_path)
    transformers.AutoModelForMaskedLM.from_config(config).save_pretrained(tmp_path)
    with pytest.raises(ValueError, match="attends to later tokens"):
        model.build(Setup("text", LENGTH, None, name, "lora:8"))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": None}, "Pass --model=hub:NAME"),
        ({"model": "hub:/no/such"}, "does not exist"),
        ({"text_column": "txt"}, "Did you mean text?"),
        ({"max_length": 17}, "at most 16 tokens"),
        ({"train": "lora:8:2"}, "more than the 1 blocks"),
        ({"label_column": None}, "or --label_column to train a classifier"),
        ({"dp_epsilon": 3}, "List them in --class_names"),
    ],
)
def test_bad_settings_get_one_message(folder, tmp_path, capsys, changes, message):
    assert command(settings(folder, workdir=tmp_path / "run", **changes)) == 2
    assert message in capsys.readouterr().err and not (tmp_path / "run").exists()


@pytest.mark.slow
def test_a_study_of_texts_keeps_models_that_predict(folder, tmp_path):
    lines = [f"{name} = {json.dumps(x)}" for name, x in settings(folder, epochs=1).items()]
    plan = ["seeds = [0]", "[methods]", "exact = {}", "[settings]", *lines]
    (tmp_path / "plan.toml").write_text("\n".join(x for x in plan if "figures" not in x))
    given = [f"--study={tmp_path}/plan.toml", f"--results={tmp_path}", "--keep_models"]
    assert study.main(["study", *given]) == 0
    (directory,) = (tmp_path / "runs").iterdir()
    assert ccl_jax.load_run(directory).predict(table()).shape == (60, 3)
