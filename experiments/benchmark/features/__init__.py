"""The time of each feature, through its command and its function, at two sizes."""
