"""`python -m experiments.benchmark.many_sites`."""

from experiments.benchmark.many_sites.command import main

if __name__ == "__main__":
    main()
