"""The measurements that the manual quotes, other than those of studies."""
