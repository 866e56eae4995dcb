site_name: Magnetar
site_dir: build/site
use_directory_urls: false
exclude_docs: "site/**/*.py*"
extra_css: [site/wrap.css]
hooks: [docs/site/hooks.py]
theme:
  name: readthedocs
  highlightjs: false
  navigation_depth: 2
validation:
  anchors: warn
markdown_extensions:
  - tables
  - pymdownx.highlight: {noclasses: true}
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
plugins:
  - search
