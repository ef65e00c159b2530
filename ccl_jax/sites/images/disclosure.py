"""The information that a site with images discloses to the other sites."""

import dataclasses
from collections.abc import Sequence

from ccl_jax import privacy
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.network import Network
from ccl_jax.runs.adapters.images import first_classifier
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation.run_data import Data
from ccl_jax.sites import defaults
from ccl_jax.sites._transport import frames
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.disclosure import Content, Disclosure
from ccl_jax.sites.joint_run import messages


class ImageMessages(messages.Messages):
    """Describes the messages for the settings of a run on images."""

    def of_preparation(self) -> list[Content]:
        return [*_of_classes(self.config), *_of_features(self.config, self.is_masked)]

    def remedy(self) -> str:
        flags = defaults.private_flags(self.config)
        return consent.remedy_of(flags + [consent.CLASSES_FLAG] * (self.config.class_names is None))

    def of_facts(self) -> Disclosure:
        """Returns the messages with which the sites tell each other their `description.facts_of`."""
        return self.of_sum(*_of_classes(self.config))

    def of_run(self, data: Data, noisy_features: Sequence[int] = ()) -> Disclosure:
        """Returns the messages of a run that has been built, given any sum that centring has sent."""
        if data.guarantee is None:
            return self.planned
        statistics = _id_of_statistics(data, noisy_features)
        return messages.with_guarantee(self.planned, data, data.guarantee.unit, statistics)

    def of_noisy_features(self, data: Data, noisy_features: Sequence[int]) -> Disclosure:
        """Returns the messages of the sum for centring, with the cost of all statistics so far."""
        mechanism, guarantee, terms = data.privacy, data.guarantee, data.terms
        assert mechanism is not None and guarantee is not None and terms is not None
        so_far = dataclasses.replace(mechanism, steps=mechanism.centring_steps, centring_steps=0)
        statistics = _id_of_statistics(data, noisy_features)
        spending = privacy.Spending(so_far, guarantee.unit, terms.copies, statistics)
        sent = self.of_sum(*_of_features(self.config, self.is_masked))
        return sent.with_guarantee(guarantee, spending)


def of_classifier(is_masked: bool) -> Content:
    """Returns the content of the sums from which the sites fit the initial classifier."""
    name = "sums of features for the initial classifier"
    return Content(name, is_masked, "the features of single images")


def describe_exchange(config: Config, network: Network) -> str:
    """Lists everything that a real site would send; the step must have been traced."""
    sizes = [f"{name} ({size:,} bytes)" for name, size in network.sizes.items()]
    text = f"In each exchange, every neighbour receives: {', '.join(sizes) or 'nothing'}."
    if config.secure_sums:
        text += " All sums are masked, so the other sites learn only their totals."
    contents = [*_of_classes(config), *_of_features(config, config.secure_sums)]
    if config.class_weights == BALANCED:
        is_private = config.dp_epsilon is not None
        contents.append(disclosure.of_class_counts(config.secure_sums, is_private))
    if contents:
        text += f" The sites also send: {'; '.join(content.name for content in contents)}."
    return f"{text} At the end, all sites receive the mean of all models. Test scores stay at each site."


def _of_classes(config: Config) -> list[Content]:
    # They are early, because --check sends them too.
    return [disclosure.CLASS_NAMES._replace(is_early=True)] * (config.class_names is None)


def _of_features(config: Config, is_masked: bool) -> list[Content]:
    if config.dp_centring:
        return [Content("noisy sums of features", is_masked)]
    return [of_classifier(is_masked)] * first_classifier.may_be_fitted(config)


def _id_of_statistics(data: Data, noisy_features: Sequence[int]) -> str:
    """The ledger recognises the sums of a run by the noise of the first one."""
    if data.releases is not None:
        return data.releases.id
    return frames.checksum(list(noisy_features)) if noisy_features else ""
