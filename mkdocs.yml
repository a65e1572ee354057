# The documentation site; scripts/docs builds it. The navigation comes from docs/README.md.
site_name: Optimus
site_dir: target/site
repo_url: !ENV [OPTIMUS_REPOSITORY_URL, null]
site_url: !ENV [OPTIMUS_SITE_URL, null]
hooks: [scripts/docs_hooks.py]

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /development/adr/[0-9]*.md

theme:
  name: material
  # The system's fonts need no request to another site.
  font: false
  features: [content.code.copy, navigation.footer, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Use the dark theme }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Use the light theme }

markdown_extensions:
  - admonition
  - pymdownx.superfences
  - toc:
      permalink: true
      # These anchors match GitHub's, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
