# All hooks are local, so that they use the tool versions pinned in pyproject.toml.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: uv run --group tools ruff check --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: uv run --group tools ruff format
        language: system
        types_or: [python, pyi]
      - id: mypy
        name: mypy --strict
        entry: uv run --group tools --group deep mypy
        language: system
        types_or: [python, pyi]
        pass_filenames: false
      - id: layers
        name: import contracts
        entry: uv run --group tools lint-imports
        language: system
        types_or: [python, pyi]
        pass_filenames: false
