# make docs builds the site. It loads nothing from other hosts: no fonts, no scripts, no styles.
site_name: nnlo
site_description: Distributed training of PyTorch and Keras models over MPI
use_directory_urls: false
strict: true
docs_dir: docs
site_dir: site
exclude_docs: |
  *.py

theme:
  name: material
  font: false
  icon:
    logo: material/graph-outline
  favicon: pictures/icon.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: indigo
      toggle: { icon: material/weather-sunny, name: Light }
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow

extra_css: [style.css]
extra:
  generator: false
  polyfills: [iframe-worker.js]

nav:
  - Start: index.md
  - Tutorial: tutorial.md
  - Train with a master and workers: howto/master.md
  - Python reference: reference/python.md
  - Concepts and glossary: design.md
  - Coming from NNLO: coming-from-nnlo.md
  - Bring your code:
      - Train with fit: howto/pytorch.md
      - Keep a custom training loop: howto/loop.md
      - Evaluate a model: howto/evaluate.md
      - Convert other loops: howto/loop-patterns.md
      - Convert a DDP script: howto/ddp.md
      - Any number of ranks: howto/split.md
      - Unequal samples and workers: howto/unequal.md
      - Gradient accumulation: howto/micro-batches.md
      - Large models: howto/large.md
      - Write your own step: howto/steps.md
      - Train a Keras model: howto/keras.md
      - From Hugging Face's Trainer: reference/trainer.md
      - Your field's libraries: howto/libraries.md
      - Write a model file: howto/model.md
      - Use a model without nnlo: howto/deploy.md
      - Read data from files: howto/data.md
      - Other layouts of HDF5 files: howto/layouts.md
      - Subclass ModelBuilder and Data: howto/subclass.md
      - Losses and metrics: howto/losses.md
      - Callbacks: howto/callbacks.md
  - Tune a run:
      - Choose a mode: howto/modes.md
      - Learning rates and stopping: howto/rates.md
      - Search hyperparameters: howto/search.md
      - Search any function: howto/search-function.md
      - Watch a run: howto/watching.md
      - L-BFGS and the full batch: howto/lbfgs.md
      - Train a GAN: howto/gan.md
  - Run a job:
      - Run on a cluster: howto/cluster.md
      - Train on GPUs: howto/gpus.md
      - Save and resume: howto/checkpoints.md
      - Survive failures: howto/restarts.md
      - Reproducible runs: howto/reproducibility.md
      - Troubleshooting: howto/troubleshooting.md
  - Do research:
      - Compare runs: howto/experiments.md
      - The virtual clock: howto/virtual-clock.md
      - Train on a graph: howto/gossip.md
      - Write an algorithm: howto/algorithm.md
      - The shape of a minimum: howto/landscape.md
      - Robots that map a floor plan: howto/lidar.md
  - Benchmarks: benchmarks.md
  - Reference by topic:
      - Runs and callbacks: reference/runs.md
      - Models: reference/models.md
      - Losses: reference/losses.md
      - Gathering and collectives: reference/gather.md
      - Data: reference/data.md
      - HDF5 files: reference/hdf5.md
      - Randomness: reference/randomness.md
      - Optimizers and schedulers: reference/optimizers.md
      - Resuming: reference/resuming.md
      - Metrics and predictions: reference/metrics.md
      - Validation and tests: reference/validation.md
      - Process groups: reference/process-groups.md
  - Tools:
      - nnlo check: reference/check.md
      - Searches: reference/search.md
      - Jobs: reference/jobs.md
  - Algorithms:
      - Modes: reference/modes.md
      - Communication: reference/communication.md
  - Options and formats:
      - Options: reference/options.md
      - Unsupported combinations: reference/combinations.md
      - Files: reference/files.md
  - Architecture: architecture.md

plugins:
  - search:
      separator: '[\s\-,:;!?=()\[\]"/]+|\.(?!\d)' # so that `run.save(model)` is found by each of its words
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/docstrings.py]
            docstring_style: google
            docstring_section_style: list
            docstring_options: {returns_multiple_items: false, returns_named_value: false}
            merge_init_into_class: true
            members_order: source
            show_root_heading: true
            show_root_full_path: false
            show_bases: false
            show_source: false
            show_signature_annotations: true
            separate_signature: true
            signature_crossrefs: true
            line_length: 100
            heading_level: 3
            filters: ["!^_"]

markdown_extensions:
  - admonition
  - attr_list
  - def_list
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight:
      anchor_linenums: true
      pygments_lang_class: true
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
