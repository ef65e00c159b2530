"""Everything that a run or a sum sends. The refusal, the ledger and --check all read this record."""

from collections.abc import Sequence
from typing import NamedTuple, Self

from ccl_jax.privacy import LARGEST_EPSILON, SENT_NEEDS, Guarantee, Spending
from ccl_jax.sites._transport.protection import Protection
from ccl_jax.training.objective import Objective
from ccl_jax.training.secure_sums import Obstacle

PUBLIC = {"names, sizes, settings and times": "public"}
"""Every call sends these, in the form of `Disclosure.protections`."""

_TRAINING_EXAMPLES = "single training examples"


class Content(NamedTuple):
    """A kind of message that depends on the site's records.

    Attributes:
      name: A noun phrase, such as "gradients".
      is_masked: Whether the site sends it only in secure sums.
      risk: What other sites could recover from it; "" if differential privacy covers it.
      is_early: Whether the site sends it on connecting, before the sites have agreed to begin.
    """

    name: str
    is_masked: bool = False
    risk: str = ""
    is_early: bool = False

    @property
    def protection(self) -> str:
        """The protection in words."""
        basis = "consent" if self.risk else "differential privacy"
        return f"{basis}, {'with' if self.is_masked else 'without'} masks"


class Disclosure(NamedTuple):
    """The messages of one run or sum.

    Attributes:
      subject: "run" or "sum".
      contents: The kinds of message besides the public ones.
      obstacles: The reasons why its sums are not masked; empty if they are.
      remedy: An instruction that would make consent unnecessary.
      is_private: Whether it trains with differential privacy.
      spending: Its privacy cost, once that is known.
      statement: The privacy statement, if it gives no useful guarantee. It never leaves the site.
    """

    subject: str
    contents: Sequence[Content]
    obstacles: Sequence[Obstacle]
    remedy: str = ""
    is_private: bool = False
    spending: Spending | None = None
    statement: str = ""

    @property
    def is_masked(self) -> bool:
        """Whether all sums are secure."""
        return not self.obstacles

    @property
    def exact(self) -> list[Content]:
        """The contents that differential privacy does not cover, and that need consent."""
        return [content for content in self.contents if content.risk]

    @property
    def of_results(self) -> Protection:
        """The protection of a total, or of the trained model and the scores that go with it."""
        if self.exact:
            return Protection.NONE
        return Protection.PRIVATE if self.contents else Protection.PUBLIC

    def protections(self, has_begun: bool = True) -> dict[str, str]:
        """Returns the protection of each kind of message, or only of those before the beginning."""
        return PUBLIC | {x.name: x.protection for x in self.contents if has_begun or x.is_early}

    def describe(self, recipients: Sequence[str]) -> str:
        """Lists the messages of a run that is only planned."""
        lines = [f"  {name} ({protection})" for name, protection in self.protections().items()]
        return "\n".join([f"This {self.subject} would send to {', '.join(recipients)}:", *lines])

    def with_guarantee(self, guarantee: Guarantee | None, spending: Spending | None) -> Self:
        """Adds the cost of a private run. Without a useful guarantee, all messages need consent."""
        if guarantee is None or (guarantee.private and guarantee.epsilon <= LARGEST_EPSILON):
            return self._replace(spending=spending)
        return self._replace(
            contents=[x._replace(risk=x.risk or _TRAINING_EXAMPLES) for x in self.contents],
            remedy=self.remedy or "remove the cause, which the privacy statement names",
            statement=guarantee.statement,
        )


def of_steps(objective: Objective, is_masked: bool, is_private: bool) -> list[Content]:
    """Returns the contents of a run's training steps."""
    name = "gradients" if is_masked else "gradients or models"
    if is_private:
        return [Content(name, is_masked)]
    contents = [Content(name, is_masked, _TRAINING_EXAMPLES)]
    if SENT_NEEDS & objective.reported_needs:
        contents.append(Content("sums of features by class", False, _TRAINING_EXAMPLES))
    return contents


def of_validation(is_masked: bool) -> Content:
    """Returns the content of a pooled validation."""
    return Content("validation scores", is_masked, "the scores of single held-out examples")


def of_class_counts(is_masked: bool, is_private: bool) -> Content:
    """Returns the content from which the sites compute balanced class weights."""
    if is_private:
        return Content("noisy class counts", is_masked)
    return Content("class counts", is_masked, "the sizes of a site's classes")


def of_statistics(is_masked: bool, is_private: bool) -> Content:
    """Returns the content of a sum outside of training."""
    if is_private:
        return Content("noisy statistics", is_masked)
    return Content("exact statistics", is_masked, "the values of single records")


CLASS_NAMES = Content("class names", risk="which classes a site has")
