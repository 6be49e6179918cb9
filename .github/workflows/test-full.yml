# The exhaustive suites, of which .ci/run takes only a sample. tests/README.md describes the tiers.
name: Full tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions: {}

jobs:
  run:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    strategy:
      fail-fast: false
      matrix:
        target: [test-full, test-fault-pairs, simulate SEEDS=20000, chaos MINUTES=30, test-operator-workload MINUTES=60, bench]
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          fetch-depth: 0 # tests run the programs of earlier releases
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version-file: .python-version
      - run: xargs make <<< "$TARGET"
        env:
          TARGET: ${{ matrix.target }}
      - name: Keep the evidence of failed chaos runs
        if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: evidence-${{ strategy.job-index }}
          path: |
            /tmp/pytest-of-*/**/evidence
            /tmp/rotator-chaos-*
          if-no-files-found: ignore
