"""Renders benchmark results as Markdown and charts."""
