name: Bug report
description: Report behavior that differs from the documentation.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: To report a vulnerability, follow SECURITY.md instead. Do not include passwords or owner tokens.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include any traceback, and the messages of the `aiodlock` logger.
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: Code that reproduces the problem
      render: python
  - type: textarea
    id: doctor
    attributes:
      label: Output of `aiodlock doctor`
      description: >-
        Run it with `AIODLOCK_URL` set to your application's URL, and remove any addresses that are private.
        If the problem involves no server, say so.
      render: text
    validations:
      required: true
  - type: input
    id: versions
    attributes:
      label: Versions
      description: The output of `aiodlock --version` and `python --version`, and your operating system.
    validations:
      required: true
