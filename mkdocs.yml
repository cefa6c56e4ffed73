# The manual as a web site: `mkdocs serve` shows it, and `mkdocs build` writes it to site/.
site_name: Seamark
strict: true
use_directory_urls: false # so that the site also works from the disk, without a server

# This collects the pages, and makes the navigation from their folders.
hooks: [scripts/manual.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, benchmarks]

validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn

theme:
  name: readthedocs
  highlightjs: false # It would come from the internet. Pygments colours the code instead.
extra_css: [docs/site.css]

markdown_extensions:
  - pymdownx.highlight: {noclasses: true}
  - pymdownx.superfences
  - sane_lists
  - toc:
      permalink: true
      toc_depth: 3
      # Headings get the same anchors as in the repository's web view.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
