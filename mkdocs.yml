# The manual as a site: `make docs`.
site_name: hpctrain
site_dir: build/site
hooks: [tools/site_links.py]
plugins: [search]
use_directory_urls: false

theme:
  name: readthedocs
  highlightjs: false  # it would be loaded from another server
extra_css: [site.css]

markdown_extensions:
  - codehilite: {noclasses: true, guess_lang: false}
  - toc: {permalink: true}

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Home: index.md
  - Getting started:
      - Installation: getting-started/installation.md
      - Quickstart: getting-started/quickstart.md
      - Tutorial on the four methods: getting-started/top-k-leaders-adaptive-batch.md
  - Methods:
      - Choosing a method: methods/choosing.md
      - Ring all-reduce and Horovod: methods/ring-allreduce-and-horovod.md
      - Top-k and quantization: methods/gradient-compression.md
      - Local SGD, OrthoLoCo and DiLoCo: methods/local-sgd-and-diloco.md
      - Multi-leader groups: methods/multi-leader-groups.md
      - Adaptive batch size: methods/adaptive-batch-size.md
      - Gradient diversity: methods/gradient-diversity.md
      - Research methods: methods/research.md
  - Configurations:
      - Configuration files: guides/configuration.md
      - Datasets and models: guides/data-and-models.md
      - Fine-tuning: guides/fine-tuning.md
      - Scientific data: guides/scientific-data.md
  - Python scripts:
      - Training scripts: guides/training-scripts.md
      - Programs with their own checkpoints: guides/existing-programs.md
      - Methods in DDP scripts: guides/methods-in-ddp-scripts.md
      - Custom training loops: guides/custom-training-loops.md
      - Accelerate, Lightning and Transformers: guides/accelerate-lightning-transformers.md
      - Verifying a script: guides/verify.md
      - Migrating from Horovod, torchrun or submitit: guides/migrating.md
  - Clusters:
      - SLURM and PBS: guides/slurm-and-pbs.md
      - Site profiles and cluster checks: guides/site-profiles.md
      - Apptainer: guides/apptainer.md
      - GPUs: guides/gpus.md
      - Checkpoints and reproducibility: guides/checkpointing-and-fault-tolerance.md
      - Monitoring and profiling: guides/monitoring.md
      - Troubleshooting and exit codes: guides/troubleshooting.md
  - Reference:
      - Python API: reference/python-api.md
      - Command line: reference/cli.md
      - Configuration keys: reference/configuration-keys.md
      - Environment variables: reference/environment-variables.md
      - Metrics: reference/metrics.md
      - Run folder: reference/run-folder.md
      - Support matrix: reference/support-matrix.md
      - Known problems: reference/known-problems.md
      - Glossary: reference/glossary.md
  - Benchmarks:
      - Hardware and methods: benchmarks/index.md
      - Slow networks: benchmarks/slow-networks.md
      - Overhead: benchmarks/overhead.md
      - Fault injection: benchmarks/fault-injection.md
      - Studies of papers: repository/studies/README.md
      - Research policies for the batch size: repository/studies/batch-policies.md
  - Development:
      - Contributing: repository/CONTRIBUTING.md
      - Architecture: development/architecture.md
      - Adding a method: development/add-a-method.md
      - Virtual cluster: repository/tests/cluster/README.md
      - Patched functions: development/patched-functions.md
      - Input limits: development/input-limits.md
      - Changelog: repository/CHANGELOG.md
