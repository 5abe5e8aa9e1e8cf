# Checks that take too long to gate a pull request, or that can fail without any change of ours.
name: Scheduled

on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    name: list the tox environments
    runs-on: ubuntu-24.04
    outputs:
      environments: ${{ steps.list.outputs.environments }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5.1.0
        with: {persist-credentials: false}
      - uses: astral-sh/setup-uv@37802adc94f370d6bfd71619e3f0bf239e1f3b78  # v7.6.0
      - id: list
        shell: bash
        run: |
          names=$(uvx --python 3.15 --with tox-uv tox list -d --no-desc | jq -Rnc '[inputs]')
          echo "environments=$names" >> "$GITHUB_OUTPUT"

  # `tox -e full`, the version matrix, and the other default environments.
  tox:
    name: ${{ matrix.environment }}
    needs: list
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        environment: ${{ fromJSON(needs.list.outputs.environments) }}
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5.1.0
        # With the history, because the tests of upgrades run the last release.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: astral-sh/setup-uv@37802adc94f370d6bfd71619e3f0bf239e1f3b78  # v7.6.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
      - run: sudo .ci/install-packages
      - run: uvx --python 3.15 --with tox-uv tox run -e "$ENVIRONMENT"
        env:
          ENVIRONMENT: ${{ matrix.environment }}

  upstream:
    name: development branches of Celery, Kombu and billiard
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5.1.0
        with: {persist-credentials: false}
      - uses: astral-sh/setup-uv@37802adc94f370d6bfd71619e3f0bf239e1f3b78  # v7.6.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
      - run: sudo .ci/install-packages
      - run: uvx --python 3.15 --with tox-uv tox run -e upstream

  macos:
    name: the examples and the tour on macOS
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1  # v6.3.0
        with:
          python-version-file: .python-version
      - run: brew install redis
      - run: python3 example_project/run.py
      # On Linux, the same tests imitate macOS, where children are spawned.
      - run: python3 tests/run.py tests/system/docs/test_pages.py tests/system/apps/test_apps.py -k where_children_are_spawned

  checker:
    name: random faults
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09  # v5.1.0
        with: {persist-credentials: false}
      - uses: astral-sh/setup-uv@37802adc94f370d6bfd71619e3f0bf239e1f3b78  # v7.6.0
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462  # v2.0.7
      - run: sudo .ci/install-packages
      - name: Run 200 seeds that no earlier run has used
        run: |
          first=$((GITHUB_RUN_NUMBER * 200))
          uvx --python 3.15 --with tox-uv tox run -e checker -- --seeds "$first-$((first + 199))"
      - name: Keep the logs of the failed seeds
        if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02  # v4.6.2
        with:
          name: checker-logs
          # The checker deletes the directories of the seeds that pass.
          path: /tmp/checker-*/
