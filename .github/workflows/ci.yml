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
  list:
    name: list the tox environments
    runs-on: ubuntu-24.04
    outputs:
      environments: ${{ steps.list.outputs.environments }}
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - id: list
        shell: bash
        run: |
          names=$(uvx --with tox-uv tox list -d --no-desc | jq -Rnc '[inputs]')
          echo "environments=$names" >> "$GITHUB_OUTPUT"

  tox:
    name: ${{ matrix.environment }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        environment: ${{ fromJSON(needs.list.outputs.environments) }}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # The upgrade test runs an earlier commit.
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo .ci/install-packages
      - run: uvx --with tox-uv tox run -e ${{ matrix.environment }}
