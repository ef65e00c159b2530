"""Loads a Hugging Face model and its tokenizer, without running any code of their repository."""

import contextlib
import hashlib
import json
from typing import Any

from ccl_jax.data import fetch
from ccl_jax.models import hub
from ccl_jax.tasks.text._setup import NAME

try:
    import peft  # noqa: F401 (a missing package must be reported before any data are read)
    import torchax  # noqa: F401
    import transformers
except ImportError as error:
    raise ValueError(
        f"The task {NAME} requires the extra torch ({error}). Install it in the project's folder "
        "with: pip install '.[torch]'"
    ) from error

_DEFAULT_LENGTH = 128
_WEIGHTS = ("model.safetensors", "model.safetensors.index.json", "pytorch_model.bin")
_VOCABULARIES = ("tokenizer.json", "vocab.txt", "vocab.json", "spiece.model", "tokenizer.model")


def identity(model: str) -> dict[str, str]:
    """Returns checksums of the weights, the architecture and the vocabulary, wherever they are."""
    location = locate(model)
    files = [location.first_file(*_WEIGHTS)]
    if files[0].suffix == ".json":
        shards = json.loads(files[0].read_bytes())["weight_map"].values()
        files = [location.file(name) for name in sorted(set(shards))]
    vocabulary = json.dumps(load_tokenizer(model).get_vocab(), sort_keys=True)
    return {
        "weights": "+".join(hub.sha256(file)[:12] for file in files),
        "config.json": hub.sha256(location.file("config.json"))[:12],
        "vocabulary": hashlib.sha256(vocabulary.encode()).hexdigest()[:12],
    }


def load(loader: Any, model: str, **options: Any) -> Any:
    """Calls `from_pretrained` of a class of transformers."""
    location = locate(model)
    location.file("config.json")  # Without it, transformers would follow an adapter's reference.
    transformers.logging.set_verbosity_error()  # It would warn that the classifier is untrained.
    transformers.logging.disable_progress_bar()
    try:
        return loader.from_pretrained(
            location.place,
            revision=location.commit,
            trust_remote_code=False,
            local_files_only=not fetch.is_allowed(),
            **options,
        )
    except Exception as error:  # Each file format has its own errors.
        reason = str(error).strip().partition("\n")[0].partition(". ")[0]
        if _is_of_network(error):
            raise ValueError(
                f"The files of {location} could not be downloaded ({reason}). Check the connection "
                "and run the same command again, or pass a folder with the files as --model."
            ) from error
        if "trust_remote_code" in str(error):
            reason = "it needs code from its repository, which is never run"
        else:
            _check_download(location, loader)
        raise ValueError(
            f"{loader.__name__} cannot load {location} ({reason}). Pass a --model that transformers "
            f"{transformers.__version__} supports for this purpose."
        ) from error


def _check_download(location: hub.Location, loader: Any) -> None:
    """Raises the error of a failed download, which transformers reports as a missing file."""
    names = {transformers.AutoConfig: ("config.json",), transformers.AutoTokenizer: _VOCABULARIES}
    with contextlib.suppress(hub.MissingFile):
        location.first_file(*names.get(loader, _WEIGHTS))


def _is_of_network(error: BaseException | None) -> bool:
    """Whether a request failed in the Hub's HTTP client, whose package depends on the version."""
    if error is None:
        return False
    is_http = any(kind.__name__ == "HTTPError" for kind in type(error).__mro__)
    status = getattr(getattr(error, "response", None), "status_code", None)
    return (is_http and status != 404) or _is_of_network(error.__cause__)


def load_tokenizer(model: str) -> Any:
    """Returns a tokenizer that pads on the right."""
    tokenizer = load(transformers.AutoTokenizer, model, padding_side="right")
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    # Without its files, transformers builds a tokenizer that knows no words.
    if tokenizer.pad_token is None or len(tokenizer) <= len(tokenizer.all_special_ids):
        _check_download(locate(model), transformers.AutoTokenizer)
        raise ValueError(
            f"{locate(model)} has no tokenizer with a padding or end token. Pass a --model of text, "
            "or add the files of its tokenizer."
        )
    return tokenizer


def checked_length(model: str, max_length: int | None) -> int:
    """Returns the number of tokens of each text. The default must not depend on private data."""
    config = load(transformers.AutoConfig, model)
    limit = load_tokenizer(model).model_max_length
    if (positions := getattr(config, "max_position_embeddings", -1)) > 0:  # XLNet has no limit.
        limit = min(limit, positions)
    if max_length is not None and max_length > limit:
        raise ValueError(f"{locate(model)} takes at most {limit:,} tokens. Lower --max_length.")
    return max_length or min(_DEFAULT_LENGTH, limit)


def locate(model: str) -> hub.Location:
    """Returns the folder or the commit for the setting `model`."""
    return hub.locate(model.removeprefix("hub:"))
