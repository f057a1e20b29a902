name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  # The full tier downloads its servers from the machine's own Debian mirror, which GitHub's Ubuntu does not have.
  all:
    runs-on: ubuntu-latest
    container:
      image: python:3.14-bookworm
      options: --init --privileged # The tests create namespaces, mounts and cgroups.
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # The upgrade tests start from the previous release's commit.
      - name: Let git read the checkout, which belongs to a user outside the container
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the tools with which the tests cut networks and watch processes
        run: apt-get update && apt-get install --yes iproute2 nftables procps strace
      - name: Static checks and the full tier
        run: tools/test --all

  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, windows-latest]
        python: ["3.14", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Static checks and the default tier
        if: runner.os == 'Linux'
        env:
          PYTHON: python # The matrix's version, even if the runner has another.
        run: tools/test && tools/test --remaining
      - name: Windows tier
        if: runner.os == 'Windows'
        env:
          XDG_CACHE_HOME: C:\cache # Service accounts cannot read the user's profile.
        run: python tools/dev/bootstrap.py test -m windows --basetemp=C:\cache\tests
      - name: Quickstart
        run: python tools/dev/bootstrap.py quickstart check
      - name: Installer
        if: runner.os == 'Windows'
        shell: powershell
        run: |
          New-Item policy.toml
          tools\deploy\windows\install.ps1 system-broker -Policy policy.toml -Python python -AllowFrom LocalSubnet
