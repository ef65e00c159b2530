"""The order of the positional arguments of `Config` and `Objective` in earlier releases.

The orders are written out because the current order changes whenever a setting is added.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from ccl_jax import settings

# In 66217f7 and 26427b1. The other releases have a prefix of it.
OBJECTIVE = (
    "num_classes",
    "lambda_m",
    "lambda_d",
    "distance",
    "clip_norm",
    "measure",
    "lambda_warmup_steps",
    "feature_losses",
    "loss_options",
    "local_steps",
    "sam_rho",
    "sam_adaptive",
)

# By release, newest first.
_CONFIG = {
    "a927f09": """
        dataset data_dir partition alpha classes_per_agent shards_per_agent quantity_alpha
        feature_shift label_noise domain validation train_samples renumber_labels image_size
        verify_checksums workers max_unreadable test_samples download mirror labels label_column
        agents topology weights compression drop drop_burst drop_one_way offline straggle
        local_steps gossip_steps message_noise compression_start algorithm momentum weight_decay
        gossip_rate hparam feature_loss lambda_warmup_epochs model train norm dtype precision
        gossip_batch_stats final_merge merge_at lr schedule warmup_epochs batch_size epochs
        augment seed seeds pack_seeds chunk_steps compile_cache lambda_m lambda_d distance
        clip_norm devices batch_devices spmd coordinator num_processes process_id distributed
        join_seconds workdir eval_every measure_heterogeneity progress quiet figures method_name
        tensorboard track track_project track_group resume checkpoint_every checkpoint_minutes
        keep on_divergence
    """,
    "26427b1": """
        dataset data_dir partition alpha classes_per_agent shards_per_agent quantity_alpha
        feature_shift label_noise domain validation train_samples renumber_labels image_size
        verify_checksums workers max_unreadable test_samples download mirror agents topology
        weights compression compression_start local_steps gossip_steps drop drop_burst
        drop_one_way offline straggle message_noise algorithm lambda_m lambda_d feature_loss
        lambda_warmup_epochs distance momentum weight_decay gossip_rate hparam clip_norm sam_rho
        sam_adaptive model norm dtype precision gossip_batch_stats final_merge merge_at lr
        schedule warmup_epochs batch_size epochs augment seed seeds pack_seeds devices
        batch_devices spmd coordinator num_processes process_id distributed join_seconds
        chunk_steps compile_cache workdir eval_every measure_heterogeneity progress quiet figures
        tensorboard track track_project track_group resume checkpoint_every checkpoint_minutes
        keep on_divergence
    """,
    "66217f7": """
        dataset data_dir partition alpha classes_per_agent shards_per_agent quantity_alpha
        feature_shift label_noise domain validation train_samples renumber_labels image_size
        verify_checksums workers max_unreadable agents topology weights compression
        compression_start local_steps gossip_steps drop drop_burst drop_one_way offline straggle
        message_noise algorithm lambda_m lambda_d feature_loss lambda_warmup_epochs distance
        momentum weight_decay gossip_rate hparam clip_norm sam_rho sam_adaptive model norm dtype
        precision gossip_batch_stats final_merge merge_at lr schedule warmup_epochs batch_size
        epochs augment seed seeds pack_seeds devices batch_devices spmd coordinator num_processes
        process_id distributed join_seconds chunk_steps compile_cache workdir eval_every
        measure_heterogeneity progress quiet figures tensorboard resume checkpoint_every
        checkpoint_minutes keep on_divergence
    """,
    "2e3e69d": """
        dataset data_dir partition alpha classes_per_agent shards_per_agent quantity_alpha
        feature_shift label_noise domain validation image_size verify_checksums workers
        max_unreadable agents topology weights compression local_steps gossip_steps drop
        drop_burst drop_one_way offline straggle algorithm lambda_m lambda_d lambda_warmup_epochs
        distance momentum weight_decay gossip_rate hparam clip_norm model norm dtype
        gossip_batch_stats lr schedule warmup_epochs batch_size epochs augment seed devices
        batch_devices spmd coordinator num_processes process_id distributed join_seconds
        chunk_steps compile_cache workdir eval_every measure_heterogeneity progress figures
        tensorboard resume checkpoint_every checkpoint_minutes keep on_divergence
    """,
}


def name_config_arguments(
    args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Names the positional arguments of a `Config`.

    A call does not say for which release it was written, but the types of its values usually do. If
    several orders fit, the newest release is used.

    Args:
      args: The positional arguments.
      kwargs: The keyword arguments of the same call.

    Returns:
      The release, and the positional arguments by name.

    Raises:
      TypeError: The arguments fit the order of no release.
    """
    for release, order in _CONFIG.items():
        named = dict(zip(order.split(), args, strict=False))
        if len(named) == len(args) and named.keys().isdisjoint(kwargs) and _have_valid_types(named):
            return release, named
    raise TypeError(
        f"The {len(args)} positional arguments of Config do not match the order of its settings in "
        "any release. Pass the settings by keyword, for example Config(agents=8)."
    )


def _have_valid_types(named: Mapping[str, Any]) -> bool:
    from ccl_jax.runs import Config  # The library does not load the trainer.

    try:
        for name, value in named.items():
            settings.read(Config, name, value)
    except ValueError:
        return False
    return True
