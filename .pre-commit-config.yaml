# `pre-commit install` runs the linters and the type checker before each commit.
repos:
  - repo: local
    hooks:
      - id: checks
        name: lint and types
        entry: .venv/bin/tox run -e lint,types
        language: system
        pass_filenames: false
        require_serial: true
