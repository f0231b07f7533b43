"""Entry point for `python -m aiodlock`."""

import sys

from aiodlock._cli import main

if __name__ == "__main__":
    sys.exit(main())
