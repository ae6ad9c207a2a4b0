# The documentation as a site: `mkdocs serve` shows it while you write. It loads nothing from elsewhere.
site_name: esker
site_description: A replicated key-value store that speaks etcd's API
docs_dir: docs
site_dir: build/site
use_directory_urls: false

theme:
  name: material
  font: false
  icon:
    logo: material/database
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle:
        icon: material/weather-sunny
        name: Light
  features:
    - content.code.copy
    - navigation.indexes
    - navigation.sections
    - navigation.footer
    - search.suggest

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_style: google
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_bases: false
            show_labels: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            unwrap_annotated: true

markdown_extensions:
  - admonition
  - attr_list
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences

validation:
  omitted_files: info
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Start:
      - index.md
      - tutorial.md
  - Python:
      - client.md
      - recipes.md
      - jobs.md
      - django.md
      - embedding.md
      - testing.md
      - client-reference.md
  - Replace etcd:
      - esker-or-etcd.md
      - differences.md
      - moving-from-etcd.md
      - moving-to-new-machines.md
      - kubernetes.md
  - Deploy:
      - production.md
      - installation.md
      - helm.md
      - members.md
      - tls.md
      - audit-log.md
      - monitoring.md
      - backups.md
      - compaction.md
  - Incidents:
      - troubleshooting.md
      - self-repair.md
      - space.md
      - console.md
      - undo.md
      - restore.md
  - Reference:
      - settings.md
      - errors.md
      - metrics.md
      - limits.md
      - benchmark.md
      - decisions.md
