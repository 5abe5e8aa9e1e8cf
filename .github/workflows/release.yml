# Pushing a tag such as v0.1.0 publishes the package and the site. CONTRIBUTING.md has the one-time setup.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    env:
      REPOSITORY: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo .ci/install-packages
      - run: .ci/run
      - run: .venv/bin/tox run -e release -- "$REPOSITORY" "$GITHUB_REF_NAME"
      - run: .venv/bin/tox run -e docs
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
      - uses: actions/upload-pages-artifact@v4
        with:
          path: site/

  # A job of its own, so that no test or build tool can use the right to upload.
  package:
    needs: build
    runs-on: ubuntu-24.04
    environment: pypi
    permissions:
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist/
      - run: mv dist/notes.md .
      - uses: pypa/gh-action-pypi-publish@release/v1
        with: {skip-existing: true}  # So that the job can be run again if the next step fails.
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*.tar.gz --notes-file notes.md
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  site:
    needs: package
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v4
