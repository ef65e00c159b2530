"""The report on whether training together is worth it for each site."""

from experiments.site_report._images import Images
from experiments.site_report._predictions import NO_PREDICTION
from experiments.site_report._text import test_images as describe_test_images
from experiments.site_report._training import SubsetTrainer
