import sys

from experiments.site_report.command import main

if __name__ == "__main__":
    sys.exit(main())
