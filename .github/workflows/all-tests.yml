name: All tests

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last version is the default. The other one runs the newest JAX.
          python-version: |
            3.14
            3.11
      - name: Install system packages, and allow the namespaces of the tests with separate hosts
        run: |
          sudo apt-get update
          sudo apt-get install --yes dataset-fashion-mnist texlive-latex-recommended
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Free disk space for PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: python3 run.py test --all
        env:
          PYTHON: python
