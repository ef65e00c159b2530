"""Pairs, prompts, padding and further architectures of the task "text", compared with transformers."""

import io
from importlib import metadata
from pathlib import Path
from urllib.error import HTTPError

import jax
import numpy as np
import pandas as pd
import pytest

import ccl_jax
from ccl_jax.training import trimming
from experiments import export, predict

pytest.importorskip("torchax")

import peft
import tokenizers
import torch
import transformers
from huggingface_hub import errors as hub_errors
from packaging.requirements import Requirement

from ccl_jax.tasks.tabular import files
from ccl_jax.tasks.tabular.preprocessing import Label
from ccl_jax.tasks.text import Setup, adapters, checkpoint, examples, model
from tests.tasks.test_text import LENGTH, TEXTS, TOPICS, WORDS, command, save_model, settings, table

LABEL = Label("topic", tuple(TOPICS))
PAIRS = {"text_column": "text,reply"}
PROMPTS = {"prompt_column": "text", "text_column": "reply"}


def save_with_end_tokens(folder, kind="bert", **changes):
    """Like `save_model`, with a tokenizer that ends each text and gives the second one a type."""
    name = save_model(folder, kind, **changes)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder).backend_tokenizer
    tokenizer.post_processor = tokenizers.processors.TemplateProcessing(
        "$A [END]", "$A [END] $B:1 [END]:1", [("[END]", 2)]
    )
    names = ["input_ids", *["token_type_ids"] * (kind in ("bert", "xlnet")), "attention_mask"]
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, pad_token="[PAD]", model_input_names=names
    ).save_pretrained(folder)
    return name


def with_replies(**options):
    rows = table(**options)
    return rows.assign(reply=[" ".join(text.split()[:0:-2]) for text in rows["text"]])


def tokenize(setup, frame):
    return examples.tokenize(setup, files.of_frame(frame, setup.columns))


def run_usage(text, **variables):
    exec(text.partition(":\n")[2], variables)
    return variables


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("jobs")
    save_with_end_tokens(folder / "bert")
    save_model(folder / "gpt2", "gpt2")
    with_replies().to_csv(folder / "news.csv", index=False)
    return folder


def train_and_resume(folder, kind, **changes):
    given = settings(folder, kind, workdir=folder / f"run-{kind}", **changes)
    assert command(given | {"epochs": 1}) == 0
    assert command(given | {"epochs": 2, "resume": True}) == 0
    return ccl_jax.load_run(given["workdir"])


@pytest.fixture(scope="module")
def pairs(folder):
    return train_and_resume(folder, "bert", **PAIRS, train="all", lr=0.01)


@pytest.mark.slow
def test_pairs_have_the_probabilities_of_an_exported_model(pairs, tmp_path):
    new = with_replies(rows=6, seed=1)
    path = export.export(pairs, "pretrained", path=tmp_path / "out")
    texts = {"texts": list(new["text"]), "second_texts": list(new["reply"])}
    found = run_usage(adapters.usage(path, pairs.text), **texts)
    assert found["inputs"]["token_type_ids"].any()
    with pytest.warns(UserWarning, match="truncated"):
        probabilities = pairs.predict(new)
    np.testing.assert_allclose(probabilities, found["logits"].softmax(1).detach(), atol=1e-5)


def test_a_language_model_learns_and_generates_only_answers(folder, tmp_path):
    run = train_and_resume(folder, "gpt2", **PROMPTS, max_length=12)
    path = export.export(run, "pretrained", path=tmp_path / "out")
    found = run_usage(adapters.usage(path, run.text), prompt="the ball")
    assert isinstance(found["model"], peft.PeftModel) and set(found["answer"].split()) <= set(WORDS)
    new, expected = with_replies(rows=4, seed=1), []
    for prompt, answer in zip(new["text"], new["reply"], strict=True):
        ids = torch.tensor([[*map(WORDS.index, f"{prompt} {answer}".split()), 2]])
        labels = ids.where(torch.arange(ids.shape[1]) >= len(prompt.split()), -100)
        expected.append(found["model"](ids, labels=labels).loss.item())
    np.testing.assert_allclose(run.predict(new), expected, rtol=1e-5)


def test_a_long_prompt_loses_its_beginning_and_a_long_answer_its_end(folder):
    setup = Setup("a", 6, None, f"hub:{folder}/gpt2", prompt="q")
    long = "paint song bank coin ball goal"
    frame = pd.DataFrame({"q": ["the", long, "the", long], "a": ["a", "a", long, long]})
    inputs, targets, (note,) = tokenize(setup, frame)
    assert inputs["input_ids"].tolist() == [
        [3, 4, 2, 2, 2, 2],
        [7, 8, 9, 10, 4, 2],
        [3, 5, 6, 7, 8, 9],
        [8, 9, 10, 5, 6, 7],
    ]
    assert targets.tolist() == [
        [4, 2, -1, -1, -1, -1],
        [-1, -1, -1, 4, 2, -1],
        [5, 6, 7, 8, 9, -1],
        [-1, -1, 5, 6, 7, -1],
    ]
    assert note.startswith("3 of 4 texts are truncated")


def test_only_the_beginning_of_a_long_text_is_tokenized(folder, monkeypatch):
    tokenizer, sizes = checkpoint.load_tokenizer(f"hub:{folder}/bert"), []
    texts = ["the ball a song " * 100_000, "the" + " " * 500 + "ball " * 1000]
    expected = tokenizer(texts, truncation=True, max_length=LENGTH)["input_ids"]
    original = type(tokenizer).__call__

    def counting(self, text, *others, **options):
        sizes.append(len("".join(text)))
        return original(self, text, *others, **options)

    monkeypatch.setattr(type(tokenizer), "__call__", counting)
    found = tokenize(Setup("t", LENGTH, LABEL, f"hub:{folder}/bert"), pd.DataFrame({"t": texts}))
    assert found.inputs["input_ids"].tolist() == expected and sum(sizes) < 10_000


@pytest.mark.slow_except("gpt2-changes0")
@pytest.mark.parametrize(
    ("kind", "changes"),
    [("gpt2", PROMPTS), ("bert", PAIRS | {"algorithm": "adam", "lambda_m": 0.1, "lambda_d": 0.1})],
)
def test_skipping_the_padding_changes_no_result(folder, tmp_path, monkeypatch, kind, changes):
    config = ccl_jax.Config(**settings(folder, kind, **changes, max_length=16, epochs=1))
    monkeypatch.setattr(trimming, "_TOKENS_PER_COMPILATION", 60)
    monkeypatch.setattr(trimming, "_TOKENS_PER_PART", 16)
    run = ccl_jax.prepare(config.replace(workdir=str(tmp_path / "a")))
    assert len(run.parts.model.lengths) > 1
    trimmed = ccl_jax.execute(run)
    monkeypatch.setattr(trimming, "trim", lambda model, counts: model)
    padded = ccl_jax.train(config.replace(workdir=str(tmp_path / "b")))
    assert trimmed["consensus_loss"] == pytest.approx(padded["consensus_loss"], rel=1e-4)
    both = (ccl_jax.load_run(tmp_path / name).consensus for name in "ab")
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-4), *both)


@pytest.mark.parametrize(
    ("kind", "changes"), [("gpt2", PROMPTS), ("bert", PAIRS | {"class_names": ",".join(TOPICS)})]
)
def test_a_private_run_computes_all_padding(folder, tmp_path, kind, changes):
    given = settings(folder, kind, **changes, dp_epsilon=3, epochs=1, max_length=16)
    run = ccl_jax.prepare(ccl_jax.Config(**given, workdir=str(tmp_path / "run")))
    assert not isinstance(run.parts.model, trimming.Trimmed)
    assert run.problem.learner.inputs["input_ids"].shape == (1, 16)
    assert np.isfinite(ccl_jax.execute(run)["consensus_loss"])
    assert ccl_jax.load_run(tmp_path / "run").privacy.private


def test_predict_keeps_identifiers_and_rows_without_a_text(pairs, tmp_path, capsys):
    new = with_replies(rows=4, seed=1).assign(ticket=["007", "008", "009", "010"])
    new.loc[1, "reply"] = ""
    new.to_csv(tmp_path / "new.csv", index=False)
    given = [f"--inputs={tmp_path}/new.csv", f"--output={tmp_path}/out.csv"]
    assert predict.main(["predict", f"--run={pairs.directory}", *given]) == 0
    printed, written = capsys.readouterr(), pd.read_csv(tmp_path / "out.csv", dtype={"ticket": str})
    assert list(written["ticket"]) == list(new["ticket"])
    assert written.isna().sum(axis=1).tolist() == [0, 4, 0, 0]
    assert "get no prediction: 1 of 4, starting with row 3" in printed.err
    assert "on all 3 rows" in printed.out


def test_a_header_may_contain_a_comma(folder, tmp_path):
    table().rename(columns={"text": "a, b"}).to_csv(tmp_path / "news.csv", index=False)
    given = settings(folder, text_column="a, b", data_dir=str(tmp_path / "news.csv"))
    assert ccl_jax.prepare(ccl_jax.Config(**given)).model.columns == ["a, b"]


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"text_column": "text,reply,topic"}, "names too many columns"),
        (PAIRS | {"label_column": None}, "pass --prompt_column"),
        (PROMPTS, "classify pairs with --text_column=text,reply"),
        ({"text_column": "text,"}, "has an empty name"),
        ({"text_column": "text,Text"}, "is named twice"),
        ({"text_column": "text,replie"}, "Did you mean reply?"),
        ({"text_column": "reply", "label_column": "text"}, "pass the questions as --prompt_column"),
    ],
)
def test_bad_columns_get_one_message(folder, tmp_path, capsys, changes, message):
    assert command(settings(folder, workdir=tmp_path / "run", **changes)) == 2
    assert message in capsys.readouterr().err and not (tmp_path / "run").exists()


def test_a_full_export_forgets_the_labels_of_its_checkpoint(tmp_path):
    labels = {"id2label": {0: "x", 1: "y"}, "label2id": {"x": 0, "y": 1}}
    name = save_model(tmp_path / "bert", problem_type="multi_label_classification", **labels)
    setup = Setup("text", LENGTH, LABEL, name, "all")
    params = jax.tree.map(np.array, model.init(setup, jax.random.key(0))[1])
    adapters.write(tmp_path / "out", setup, params, hides_path=False)
    pipeline = transformers.pipeline("text-classification", tmp_path / "out", device="cpu")
    assert pipeline.model.config.label2id == {"art": 0, "money": 1, "sport": 2}
    assert sum(x["score"] for x in pipeline(TEXTS[0], top_k=None)) == pytest.approx(1)
    assert pipeline.tokenizer.model_max_length == checkpoint.load_tokenizer(name).model_max_length


_ENDS = {"pad_token_id": 0, "eos_token_id": 2}
_ARCHITECTURES = {
    "t5": _ENDS | {"d_kv": 8, "d_ff": 16, "num_decoder_layers": 1, "decoder_start_token_id": 0},
    "bart": _ENDS | {"decoder_layers": 1, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16},
    "xlnet": _ENDS | {"d_head": 8, "d_inner": 16, "max_position_embeddings": None},
    "modernbert": _ENDS | {"bos_token_id": 1, "cls_token_id": 1, "sep_token_id": 2},
}


@pytest.mark.parametrize("kind", _ARCHITECTURES)
def test_other_classifiers_have_the_logits_and_gradients_of_peft(kind, tmp_path):
    name = save_with_end_tokens(tmp_path / kind, kind, **_ARCHITECTURES[kind])
    setup = Setup("text", checkpoint.checked_length(name, 12), LABEL, name, "lora:2", "reply")
    functions, params, _ = model.init(setup, jax.random.key(0))
    assert all(x.all() for name, x in params.items() if "norm" in name)
    assert kind != "t5" or any("encoder" in name for name in params)
    rng, new = np.random.default_rng(0), with_replies(rows=4)
    params = {k: x + 0.1 * rng.standard_normal(x.shape, np.float32) for k, x in params.items()}
    adapters.write(tmp_path / "out", setup, jax.tree.map(np.array, params), hides_path=False)
    jax.tree.map(np.testing.assert_array_equal, adapters.read(tmp_path / "out")[0], params)
    texts = {"texts": list(new["text"]), "second_texts": list(new["reply"])}
    found, inputs = (
        run_usage(adapters.usage(tmp_path / "out", setup), **texts),
        tokenize(setup, new)[0],
    )

    def total(params):
        logits = functions.evaluate(params, {}, inputs)[1]
        return logits.sum(), logits

    gradients, logits = jax.jit(jax.grad(total, has_aux=True))(params)
    np.testing.assert_allclose(logits, found["logits"].detach(), atol=1e-4)
    found["model"].requires_grad_()(**found["inputs"]).logits.sum().backward()
    for key, gradient in gradients.items():
        np.testing.assert_allclose(gradient, found["model"].get_parameter(key).grad, atol=1e-3)


@pytest.mark.parametrize("is_raised", [True, False])
@pytest.mark.parametrize("loader", [transformers.AutoTokenizer, transformers.AutoModel])
def test_a_failed_download_is_not_blamed_on_the_model(folder, monkeypatch, loader, is_raised):
    def download(repository, name, **options):
        if name != "config.json":
            raise hub_errors.LocalEntryNotFoundError("No connection.")
        return folder / "bert" / name

    def from_pretrained(*args, **options):
        cause = HTTPError("", 503, "Unavailable", {}, io.BytesIO()) if is_raised else None
        raise OSError("There is no such file.") from cause

    monkeypatch.setenv("CCL_DOWNLOAD", "1")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    monkeypatch.setattr(loader, "from_pretrained", from_pretrained)
    with pytest.raises(ValueError, match="heck the connection"):
        checkpoint.load(loader, f"hub:owner/name@{'a' * 40}")


def test_the_tested_versions_suit_the_dependencies_of_pytorch():
    lines = (Path(__file__).parents[2] / "constraints.txt").read_text().splitlines()
    pinned = dict(line.split("==") for line in lines if line.count("==") == 1 and ";" not in line)
    packages = ("torch", "sympy", "torchax", "transformers", "peft")
    needs = [Requirement(x) for package in packages for x in metadata.requires(package) or ()]
    needs = [x for x in needs if x.name in pinned and not x.marker]
    assert "mpmath" in [x.name for x in needs]
    assert [x for x in needs if pinned[x.name] not in x.specifier] == []
