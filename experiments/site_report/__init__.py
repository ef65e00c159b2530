"""The report on whether training together is worth it for each site."""
