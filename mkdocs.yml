# Built by zensical: `nox -s docs`. After that, `uv run --group docs zensical serve` shows a preview.
# Pages load nothing from third parties: no web fonts, no scripts from a CDN, drawings as SVG files.
site_name: aiodlock
site_description: Distributed locks for asyncio, on Redis, Valkey, PostgreSQL, etcd and ZooKeeper.
copyright: MIT licence
strict: true

theme:
  font: false
  language: en
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow
  icon:
    logo: lucide/lock
  palette:
    - media: "(prefers-color-scheme)"
      toggle:
        icon: lucide/sun-moon
        name: As the system has it; switch to light
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle:
        icon: lucide/sun
        name: Light; switch to dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle:
        icon: lucide/moon
        name: Dark; switch to the system's

extra:
  generator: false

extra_css:
  - stylesheets/aiodlock.css

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight:
      anchor_linenums: true
  - pymdownx.inlinehilite
  - pymdownx.superfences
  - pymdownx.snippets:
      base_path: [aiodlock/_backends/redis/lua, docs/examples, build/cli]
      check_paths: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: ["."]
          options:
            docstring_style: google
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
            docstring_section_style: list
            heading_level: 3
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            signature_crossrefs: true
            show_source: false
            show_bases: true
            line_length: 80

nav:
  - Start: index.md
  - Use it:
      - Tutorial: tutorial.md
      - Do you need a lock?: explanation/do-you-need-a-lock.md
      - Run a job on one instance: how-to/run-a-job-once.md
      - Run each bot on one instance: how-to/share-names.md
      - Elect a leader: how-to/elect-a-leader.md
      - Cron and scheduled jobs: how-to/cron.md
      - Stop double submits: how-to/run-once-and-keep-the-result.md
      - Limit calls to an API: how-to/limit-concurrency.md
      - Lock in a FastAPI route: how-to/fastapi.md
      - Lock in Django and Celery: how-to/django-and-celery.md
      - Lock in Taskiq, arq and SAQ: how-to/workers.md
      - Locks in PostgreSQL: how-to/postgres.md
      - Run it in a container: how-to/in-a-container.md
      - Wait for a lock, or give up: how-to/wait-or-try.md
      - Options: reference/options.md
      - Errors: reference/errors.md
      - Troubleshooting: reference/troubleshooting.md
  - Inside and evidence:
      - More recipes:
          - Run long jobs: how-to/long-jobs.md
          - Lock several names: how-to/several-names.md
          - Let many read, and one write: how-to/readers-and-a-writer.md
          - Let the database refuse late writes: how-to/fence-a-database-write.md
          - Lock a shell command: how-to/command-line.md
          - Hand a lock over to a worker: how-to/go-on-in-a-worker.md
          - Migrate a database once: how-to/migrations.md
          - Test your code: how-to/test-your-code.md
          - Whole programs: examples/index.md
      - In production:
          - Choose a Redis client: how-to/redis-clients.md
          - Check your server: how-to/check-a-server.md
          - What the doctor finds: reference/doctor.md
          - Logs, metrics and traces: how-to/watch-it-run.md
          - See and break locks: how-to/see-and-break-locks.md
          - Several servers (a quorum): how-to/several-nodes.md
          - Lock on etcd: how-to/etcd.md
          - Lock on ZooKeeper: how-to/zookeeper.md
      - Move from another lock:
          - From redis-py, by one line: how-to/move-from-redis-py.md
          - From other libraries: how-to/move-from.md
      - Reference:
          - API: reference/api.md
          - Command line: reference/command-line.md
          - Keys and permissions: reference/keys.md
          - Scripts: reference/scripts.md
          - Glossary: reference/glossary.md
      - How it works:
          - From acquire to release: explanation/how-it-works.md
          - Safety: explanation/safety.md
          - Fairness: explanation/fairness.md
          - A quorum, with its proof: explanation/quorum.md
          - Why it is built so: explanation/decisions.md
      - Evidence:
          - Comparison of lock libraries: explanation/comparison.md
          - Benchmarks: benchmarks.md
          - How it is tested: explanation/how-it-is-tested.md
          - Load and limits: explanation/scale.md
