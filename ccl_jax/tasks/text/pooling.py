"""Lets the classifiers of T5, BART and XLNet find the last token of rows with padding on the right."""

from typing import Any

import torch


def padding_side(config: Any) -> str:
    """Returns where a model expects padding. XLNet classifies at the last position of a row."""
    return "left" if getattr(config, "summary_type", None) == "last" else "right"


def adapt(classifier: Any) -> None:
    """Changes the class of a model that needs it. Its parameters keep their names."""
    if classifier.config.is_encoder_decoder and hasattr(classifier, "classification_head"):
        mixin: type = _AtEndToken
    elif padding_side(classifier.config) == "left":
        mixin = _PaddedOnTheLeft
    else:
        return
    classifier.__class__ = type(type(classifier).__name__, (mixin, type(classifier)), {})


class _AtEndToken:
    """transformers selects the end token with a boolean index, whose shape depends on the data."""

    def forward(self: Any, input_ids: torch.Tensor, attention_mask: torch.Tensor, **_: Any) -> Any:
        start = self.config.decoder_start_token_id
        start = self.config.pad_token_id if start is None else start
        shifted = torch.cat([torch.full_like(input_ids[:, :1], start), input_ids[:, :-1]], dim=1)
        states = self.base_model(
            input_ids, attention_mask=attention_mask, decoder_input_ids=shifted, use_cache=False
        )[0]
        is_last = attention_mask.cumsum(dim=1) * attention_mask == attention_mask.sum(1, True)
        return {"logits": self.classification_head((is_last[..., None] * states).sum(dim=1))}


class _PaddedOnTheLeft:
    """Rotates each row, so that its padding comes first."""

    def forward(self: Any, attention_mask: torch.Tensor, **inputs: Any) -> Any:
        width = attention_mask.shape[1]
        positions = (torch.arange(width) + attention_mask.sum(1, True)) % width
        inputs["attention_mask"] = attention_mask
        rotated = {k: x.gather(1, positions) for k, x in inputs.items() if torch.is_tensor(x)}
        return super().forward(**inputs | rotated)  # type: ignore[misc]
