"""`python -m experiments.benchmark.clock`."""

from experiments.benchmark.clock.command import main

if __name__ == "__main__":
    main()
