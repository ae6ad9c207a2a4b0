# Install with `.venv/bin/pre-commit install`. The hooks run the tools in .venv, which `make check`
# creates, so they work offline and use the same versions as CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: lint
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: deno-lint
        name: lint the console
        entry: .venv/bin/deno lint
        language: system
        types: [javascript]
        pass_filenames: false
      - id: deno-fmt
        name: format the console
        entry: .venv/bin/deno fmt
        language: system
        types: [javascript]
        pass_filenames: false
      - id: import-linter
        name: import layers
        entry: .venv/bin/lint-imports --no-cache
        language: system
        types: [python]
        pass_filenames: false
      - id: mypy
        name: types
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
