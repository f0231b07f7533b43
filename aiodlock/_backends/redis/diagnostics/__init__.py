"""Redis checks for `aiodlock doctor`. The findings are described in `../diagnostics.toml`."""
