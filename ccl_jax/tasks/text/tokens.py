"""Tokenizes single texts, pairs, and prompts with their answers, to a fixed number of tokens."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from ccl_jax.tasks.text._setup import Setup

SEPARATOR = "\n"
"""Ends each prompt, because the cells of a table are read without surrounding spaces."""

# Usual texts have about four. A shorter piece is tried again with twice the length.
_CHARACTERS_PER_TOKEN = 16


class Tokens(NamedTuple):
    """One row, without padding.

    Attributes:
      inputs: The "input_ids", and any "token_type_ids".
      is_truncated: Whether the row had more tokens.
      prompt_length: The number of tokens at the beginning that a language model does not learn.
    """

    inputs: dict[str, list[int]]
    is_truncated: bool
    prompt_length: int = 0


def input_names(tokenizer: Any, setup: Setup) -> list[str]:
    """Returns the keys of `Tokens.inputs`. Token types that are always 0 are the model's default."""
    example = tokenizer(*["a"] * (2 if setup.second else 1))
    return ["input_ids"] + ["token_type_ids"] * any(example.get("token_type_ids", ()))


def of_rows(tokenizer: Any, setup: Setup, columns: Sequence[list[str]]) -> Iterator[Tokens]:
    """Yields the tokens of each row, given the texts of each of the run's columns."""
    length = setup.max_length
    if not setup.label:  # A language model learns when to stop.
        columns = [*columns[:-1], [text + (tokenizer.eos_token or "") for text in columns[-1]]]
    if setup.prompt:
        yield from _of_answers(tokenizer, *columns, length=length)
        return
    side, names = tokenizer.truncation_side, input_names(tokenizer, setup)
    columns = [[_clipped(tokenizer, text, length, side) for text in texts] for texts in columns]
    whole = tokenizer(*columns)
    for row, ids in enumerate(whole["input_ids"]):
        inputs = {name: whole[name][row] for name in names}
        if is_truncated := len(ids) > length:
            cut = tokenizer(*(texts[row] for texts in columns), truncation=True, max_length=length)
            inputs = {name: cut[name] for name in names}
        yield Tokens(inputs, is_truncated)


def _of_answers(
    tokenizer: Any, prompts: list[str], answers: list[str], *, length: int
) -> Iterator[Tokens]:
    """The longer part is truncated first: a prompt at its beginning, and an answer at its end."""

    def encode(texts: list[str], side: str) -> list[list[int]]:
        clipped = [_clipped(tokenizer, text, length, side) for text in texts]
        return tokenizer(clipped, add_special_tokens=False)["input_ids"]

    start = [x for x in tokenizer("a")["input_ids"][:1] if x == tokenizer.bos_token_id]
    room = length - len(start)
    # Tokenized apart, a prompt has the same tokens as when the model generates its answer.
    both = encode([text + SEPARATOR for text in prompts], "left"), encode(answers, "right")
    for prompt, answer in zip(*both, strict=True):
        learned = answer[: max(room - len(prompt), room // 2)]
        given = start + prompt[len(learned) - room :]
        yield Tokens({"input_ids": given + learned}, len(prompt + answer) > room, len(given))


def _clipped(tokenizer: Any, text: str, length: int, side: str) -> str:
    """Cuts a long text on one side, far beyond the `length` tokens that truncation would keep."""
    size = _CHARACTERS_PER_TOKEN * length
    while size < len(text):
        piece = text[:size] if side == "right" else text[-size:]
        if len(tokenizer(piece)["input_ids"]) > 2 * length:
            return piece
        size *= 2
    return text
