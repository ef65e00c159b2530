"""Readers of file formats. They know no particular dataset.

idx, records        the files of MNIST and of CIFAR
npz, arrays         NumPy files, and the conversion of stored arrays to images and labels
tables, columns     CSV and Parquet files with one image per row
contents            `Arrays`, the result of these readers
groups              the patients of arrays and tables
archives            zip and tar files as folders
"""

from ccl_jax._core import lazy

lazy.attach(__name__, optional=("archives", "arrays", "npz", "tables"))
