name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [source, quick, library, runs, sites, exports]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          # The type check selects its files by comparison with an earlier release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Identify the processor, because compiled programs depend on its instruction set
        id: processor
        run: echo "flags=$(grep -m 1 '^flags' /proc/cpuinfo | sha256sum | cut -c 1-12)" >> "$GITHUB_OUTPUT"
      - name: Restore the compilation cache
        # The quick tests start without it, as they do in a user's fresh clone.
        if: matrix.part != 'source' && matrix.part != 'quick'
        uses: actions/cache@v4
        with:
          path: .pytest_cache/d
          key: jax-${{ matrix.part }}-${{ steps.processor.outputs.flags }}-${{ hashFiles('constraints.txt') }}-${{ github.sha }}
          restore-keys: jax-${{ matrix.part }}-${{ steps.processor.outputs.flags }}-${{ hashFiles('constraints.txt') }}-
      - run: bash .ci/run ${{ matrix.part }}
        env:
          PYTHON: python
