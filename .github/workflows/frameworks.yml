name: Newest frameworks

on:
  schedule:
    - cron: "43 4 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  adapters:
    name: The adapters' tests
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - name: Allow the sandbox in which the tests of Deep Agents run
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      # An adapter refuses a version above its bound. If this job passes, raise the bounds that the diff exceeds,
      # and TESTED in worker_agent/integrations/openai_agents/trial.py.
      - name: Lift the frameworks' upper bounds, and lock the newest releases
        run: |
          sed -i -E 's/("(deepagents|langchain-core|langgraph|pydantic-ai-slim)[^"]*,<)[0-9.]+"/\11000"/' pyproject.toml
          tools/lock --upgrade
          git diff requirements.lock | grep -E '^[-+][a-z]' || true
      - name: Run the adapters' tests
        run: tools/test --tests --all tests/integration/worker_agent/sdk/integrations
