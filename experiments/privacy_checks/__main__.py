import sys

from experiments.privacy_checks.command import main

if __name__ == "__main__":
    sys.exit(main())
