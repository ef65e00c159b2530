"""`python -m experiments.benchmark.slow_links`."""

from experiments.benchmark.slow_links.command import main

if __name__ == "__main__":
    main()
