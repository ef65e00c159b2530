"""Applies `data.site_batches` to the images of the sites in this process."""

from ccl_jax.data import site_batches
from ccl_jax.data.feeds import Feed
from ccl_jax.runs.preparation import Run
from ccl_jax.sites.images.description import sites_of
from ccl_jax.training import gradient_noise


def sizes_of(run: Run) -> dict[int, int]:
    """Returns the batch sizes of the sites that compute less than a whole batch, by their numbers."""
    sizes = sites_of(run).batch_sizes
    return {site: size for site, size in sizes.items() if size < run.data.padded_batch_size}


def keeps_weights(run: Run) -> bool:
    """Whether a site with a smaller batch keeps its weight among the sites."""
    return gradient_noise.keeps_weights(run.algorithm, run.network, run.objective.clip_norm)


def subsampled(feed: Feed, run: Run) -> site_batches.SubsampledFeed:
    """Returns a feed in which each site needs only the start of its batch."""
    sites, smaller, whole = sites_of(run), sizes_of(run), run.data.padded_batch_size
    sizes = {k: smaller.get(sites.of_agents[k], whole) for k in sites.agents_here.tolist()}
    return site_batches.SubsampledFeed(feed, sizes, run.config.seed, max(sizes.values()))
