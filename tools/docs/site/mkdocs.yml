site_name: Fleet Coordinator
site_description: Run long-lived, stateful AI agents for many users
site_url: !ENV [DOCS_SITE_URL, null]
repo_url: !ENV [DOCS_REPO_URL, null]
edit_uri: ""
docs_dir: ..
site_dir: ../../../build/site
use_directory_urls: false # So that the built site also works from disk, except for its search.
exclude_docs: |
  *.py
  *.yml
  __pycache__/
not_in_nav: /repository/
hooks: [hooks.py]
extra_css: [site/style.css]

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # The site loads nothing from other hosts.
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, search.highlight, toc.follow]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: { permalink: true, toc_depth: 3 }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../../..]
          options:
            docstring_options: { warnings: false, returns_named_value: false, returns_multiple_items: false }
            docstring_section_style: list
            filters: ["!^_"]
            line_length: 96
            members_order: source
            separate_signature: true
            show_attribute_values: false
            show_bases: false
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

nav:
  - Start:
      - Overview: index.md
      - install.md
      - Tutorial: tutorial.md
      - deploy/by-hand.md
      - moving.md
      - guarantees.md
  - Build:
      - Write an agent:
          - agents/assistant.md
          - agents/handlers.md
          - agents/threads.md
          - agents/channels.md
          - agents/memory.md
          - agents/models.md
          - agents/waiting.md
          - agents/schedules.md
          - agents/children.md
          - agents/connections.md
          - agents/workspaces.md
          - agents/testing.md
      - Use a framework:
          - frameworks/index.md
          - frameworks/langgraph.md
          - frameworks/pydantic-ai.md
          - frameworks/openai-agents.md
      - Call an agent:
          - calling/client.md
          - calling/http.md
          - calling/chat.md
          - calling/grpc.md
  - Run:
      - Deploy:
          - deploy/serve.md
          - deploy/machines.md
          - deploy/containers.md
          - deploy/windows.md
          - deploy/deploying.md
          - deploy/configuration.md
          - deploy/proxy.md
          - deploy/checklist.md
      - Secure:
          - secure/tokens.md
          - secure/trust.md
      - Operate:
          - concepts/shards.md
          - operate/cron.md
          - operate/monitoring.md
          - operate/quotas.md
          - operate/users.md
          - operate/recovery.md
          - troubleshooting.md
      - Scale:
          - scale/autoscaling.md
          - scale/overload.md
  - Reference:
      - reference/limits.md
      - reference/errors.md
      - reference/sdk.md
      - reference/client.md
      - reference/client-types.md
      - reference/cli.md
      - reference/options.md
      - reference/http.md
      - reference/metrics.md
      - concepts/glossary.md
  - About:
      - about/architecture.md
      - about/comparison.md
      - about/requirements.md
      - about/untested.md
      - about/stability.md
      - repository/tools/benchmarks/README.md
      - repository/tools/benchmarks/methods.md
      - repository/CHANGELOG.md
      - repository/github/CONTRIBUTING.md
      - repository/github/SECURITY.md
