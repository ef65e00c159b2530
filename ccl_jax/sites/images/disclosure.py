"""The information that a site discloses to the other sites, given the settings of a run."""

from ccl_jax import privacy
from ccl_jax.data.class_weights import BALANCED
from ccl_jax.network import Network
from ccl_jax.runs.adapters.images import first_classifier
from ccl_jax.runs.config import Config
from ccl_jax.runs.preparation import run_data
from ccl_jax.sites import defaults
from ccl_jax.sites.driver import consent, disclosure
from ccl_jax.sites.driver.connection import Connection
from ccl_jax.sites.driver.disclosure import Content, Disclosure


def keeps_scores(config: Config) -> bool:
    """Whether real sites with these settings keep their test scores to themselves."""
    return (config.secure_sums or config.dp_epsilon is not None) and not config.dp_share_scores


def sends_class_counts(config: Config) -> bool:
    """Whether a site tells the others its own number of images per class."""
    return config.class_weights == BALANCED and not sums_class_counts(config)


def sums_class_counts(config: Config) -> bool:
    """Whether the sites sum masked or noisy numbers of images per class when the run starts."""
    return config.class_weights == BALANCED and (
        config.secure_sums or config.dp_epsilon is not None
    )


def of_run(config: Config, connection: Connection) -> Disclosure:
    """Returns the messages of a real site's run; `agents` counts those of all sites."""
    steps = defaults.disclosure_of_steps(config, connection)
    flags = defaults.private_flags(config)
    flags += [consent.CLASSES_FLAG] * (config.class_names is None)
    flags += ["--nodp_share_scores"] * config.dp_share_scores
    return steps._replace(
        contents=[*steps.contents, *_besides_steps(config)], remedy=consent.remedy_of(flags)
    )


def with_guarantee(planned: Disclosure, data: run_data.Data) -> Disclosure:
    """Completes the result of `of_run`, once the run is built for all sites."""
    if data.privacy is None or data.guarantee is None or data.terms is None:
        return planned
    spending = privacy.Spending(data.privacy, data.guarantee.unit, data.terms.copies)
    return planned.with_guarantee(data.guarantee, spending)


def describe_exchange(config: Config, network: Network) -> str:
    """Lists everything that a site sends; the step must have been traced."""
    sizes = [f"{name} ({size:,} bytes)" for name, size in network.sizes.items()]
    text = f"In each exchange, every neighbour receives: {', '.join(sizes) or 'nothing'}."
    if config.secure_sums:
        text += " All sums are masked, so the other sites learn only their totals."
    if names := [content.name for content in _besides_steps(config)]:
        text += f" The sites also send: {'; '.join(names)}."
    text += " At the end, all sites receive the mean of all models."
    return text + " Test scores stay at each site." * keeps_scores(config)


def _besides_steps(config: Config) -> list[Content]:
    contents, is_masked = [], config.secure_sums
    if config.class_names is None:
        contents.append(disclosure.CLASS_NAMES._replace(is_early=True))
    if config.class_weights == BALANCED:
        counts = disclosure.of_class_counts(is_masked, is_private=config.dp_epsilon is not None)
        contents.append(counts._replace(is_early=sends_class_counts(config)))
    if config.dp_centring:
        contents.append(Content("noisy sums of features", is_masked))
    elif first_classifier.may_be_fitted(config):
        name = "sums of features for the initial classifier"
        contents.append(Content(name, is_masked, "the features of single images"))
    if not keeps_scores(config):
        contents.append(Content("test scores", risk="the scores of single test images"))
    return contents
