# Checks that can fail without any change of ours, and so do not gate a pull request.
name: Scheduled

on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  upstream:
    name: development branches of Celery, Kombu and billiard
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo .ci/install-packages
      - run: uvx --with tox-uv tox run -e upstream

  checker:
    name: random faults
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo .ci/install-packages
      - name: Run 200 seeds that no earlier run has used
        run: |
          first=$((GITHUB_RUN_NUMBER * 200))
          uvx --with tox-uv tox run -e checker -- --seeds "$first-$((first + 199))"
      - name: Keep the logs of the failed seeds
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: checker-logs
          # The checker deletes the directories of the seeds that pass.
          path: /tmp/checker-*/
