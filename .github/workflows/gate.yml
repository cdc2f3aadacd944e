# The jobs of .ci/run, each on its own machine.
name: Gate

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    name: ${{ matrix.job }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        job: [lint, test, programs]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry/cache
            ~/phalanx-builds
          # No older cache is restored, because its unused builds would be kept forever.
          key: ${{ matrix.job }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/github') }}
      - run: cargo xtask github ${{ matrix.job }}
