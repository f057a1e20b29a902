# Publishes the documentation. In the repository's settings, set the source of Pages to "GitHub Actions".
name: Documentation

on:
  push:
    branches: [main]
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

concurrency: pages

jobs:
  # The tests check relative links. Another site's outage must not hold up publishing, so nothing needs this job.
  links:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: lycheeverse/lychee-action@v2
        with:
          # Some sites, such as npm's, answer every robot with 403.
          args: >-
            --no-progress --scheme https --scheme http --exclude-all-private --accept 200..=299,403,429
            './**/*.md' './.github/*.md'

  build:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      contents: read
      pages: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - id: pages
        uses: actions/configure-pages@v5
      - run: python tools/docs build
        env:
          DOCS_SITE_URL: ${{ steps.pages.outputs.base_url }}
          DOCS_REPO_URL: ${{ github.server_url }}/${{ github.repository }}
      - uses: actions/upload-pages-artifact@v4
        with:
          path: build/site

  deploy:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
