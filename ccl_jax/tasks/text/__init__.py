"""The built-in task "text", which fine-tunes a Hugging Face model on a table of texts.

_setup        the columns, the label and the model of a run
_task         registers the task, with its loss and defaults
examples      turns the rows of tables into inputs and targets
tokens        tokenizes and truncates texts, pairs, and prompts with answers
checkpoint    loads the model and the tokenizer
model         adds LoRA, and selects the parameters to train
pooling       lets T5, BART and XLNet classify padded rows
adapters      writes and reads the files of peft

Only the first two are imported with the package, because the others load Arrow or PyTorch.
"""

from ccl_jax.tasks.text._setup import NAME, Setup
from ccl_jax.tasks.text._task import learning_rate, next_token_loss

__all__ = ["NAME", "Setup", "learning_rate", "next_token_loss"]
