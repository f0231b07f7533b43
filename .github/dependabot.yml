# The workflows pin each action to a commit. To change a pin by hand, get the hash with
# `git rev-parse 'TAG^{commit}'`. The hash of an annotated tag makes the upload to PyPI fail.
version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    groups:
      actions:
        patterns: ["*"]
