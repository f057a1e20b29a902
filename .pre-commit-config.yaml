# Run Ruff on the staged files, from the environment of `tools/test`, so that its version is that of requirements.lock.
# `tools/test --checks` has the checks that take longer.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: tools/dev/run ruff check --force-exclude --fix
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: tools/dev/run ruff format --force-exclude
        language: system
        types_or: [python, pyi]
        require_serial: true
