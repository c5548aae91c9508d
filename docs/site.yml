# SPDX-License-Identifier: Apache-2.0
# The settings of mkdocs. docs/build-site collects the pages and appends the navigation.
site_name: keymoot
docs_dir: pages
use_directory_urls: false
extra_css: [docs/site.css]
extra: {generator: false}

theme:
  name: material
  font: false # the theme would load its fonts from Google
  icon: {logo: material/key-variant}
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Use the dark theme}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Use the light theme}

markdown_extensions:
  - meta
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as in docs/check-links.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
