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

extra:
  # Pages that were merged or moved, and the page that replaces each.
  redirects:
    guides/artifacts.md: guides/building.md
    guides/build-variables.md: guides/building.md
    guides/certificates.md: guides/ingress.md
    guides/diagnosis.md: operations/troubleshooting.md
    guides/load-balancers.md: guides/ingress-failover.md
    guides/notifications.md: guides/alerts.md
    guides/point-in-time-recovery.md: guides/restore.md
    guides/toolchains.md: guides/building.md
    guides/webhooks.md: guides/alerts.md
    operations/full-disk.md: operations/troubleshooting.md
    operations/host-loss.md: operations/replacing-a-host.md
    operations/metric-history.md: operations/monitoring.md
    operations/moving-a-volume.md: operations/replacing-a-host.md

markdown_extensions:
  - admonition
  - pymdownx.superfences
  - toc:
      permalink: true
      # These anchors match GitHub's, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
