name: Campaigns

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Simulations
            arguments: --numprocesses=logical --dist=worksteal --ignore=tests/integration
          - name: Real processes # One at a time, because they depend on timing.
            arguments: tests/integration
    runs-on: ubuntu-latest
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # The upgrade tests start from the previous release's commit.
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2 # For RabbitMQ.
      - name: Install strace, which the power loss tests need
        run: sudo apt-get update && sudo apt-get install --yes strace
      - name: Choose seeds that no earlier night has run
        run: |
          echo "SIM_FIRST=$((GITHUB_RUN_NUMBER * 5000))" >> "$GITHUB_ENV"
          echo "CHAOS_SEED=$GITHUB_RUN_NUMBER" >> "$GITHUB_ENV"
      - name: Run the campaigns
        run: tools/test --tests -m campaign ${{ matrix.arguments }}
