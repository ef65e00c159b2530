"""The value that describes a run of the task."""

import dataclasses

from ccl_jax.tasks._names import TEXT
from ccl_jax.tasks.tabular.preprocessing import Label

NAME = TEXT


@dataclasses.dataclass(frozen=True)
class Setup:
    """The inputs of a run and its model. task.json stores all fields but `model` and `train`.

    Attributes:
      column: The header of the texts.
      max_length: The number of tokens to which texts are padded or truncated.
      label: The label of a classifier; None for a language model.
      model: The setting of this name.
      train: The setting of this name.
      second: The header of the second texts, if a classifier reads pairs.
      prompt: The header of the prompts, if a language model learns the texts as their answers.
    """

    column: str
    max_length: int
    label: Label | None
    model: str = ""
    train: str = ""
    second: str | None = None
    prompt: str | None = None

    @property
    def columns(self) -> list[str]:
        """The headers of all texts of a row, in the order in which the model reads them."""
        return [name for name in (self.prompt, self.column, self.second) if name]

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the classes, in the order of the logits; none for a language model."""
        return self.label.classes if self.label else ()
