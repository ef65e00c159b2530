import sys

from experiments.check_device.command import main

if __name__ == "__main__":
    sys.exit(main())
